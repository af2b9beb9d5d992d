"""The native slots with up to 256 ranks, which one thread advances in turn, in a seeded order."""

import ctypes
import mmap
import random

import numpy as np
import pytest
import torch

from mpitrain.collectives.recursive import fixed_tree
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners import native, regions
from mpitrain.executors.runners.dtypes import DTYPES, dtype_of
from mpitrain.executors.runners.node import Exchange, Slots, allow_single_copy
from mpitrain.utils import shared_memory


@pytest.fixture(scope="module")
def library():
    found = native.load()
    assert found, native.reason()
    return found


class Node:
    """All ranks of a node."""

    def __init__(self, library, size, single_copy=True):
        chunk = shared_memory.slot_chunk(size, shared_memory.CHUNK)
        memory = mmap.mmap(-1, library.mt_slots_nbytes(size, chunk))
        self.slots = [
            Slots(library, memory, rank, size, chunk, single_copy) for rank in range(size)
        ]
        self.runners = [native.NativeRunner(library) for _ in range(size)]
        self.size, self.random = size, random.Random(size)

    def run(self, collective, rows, op=None, **options):
        """Do the collective on a copy of `rows`, one for each rank, and return that."""
        rows = rows.copy()
        addresses = [row.ctypes.data for row in rows]
        self.finish(self.start(collective, addresses, rows[0], op, **options))
        return rows

    def start(self, collective, addresses, like, op, **options):
        runs = []
        for rank, address in enumerate(addresses):
            plan = Exchange(collective, rank, self.size, len(like), dtype_of(like), op, **options)
            runs.append(self.runners[rank].start(plan, address, self.slots[rank], 0))
        return runs

    def run_tables(self, collective, count, like, op, tables, **options):
        """Do the collective out of place, on each rank's table of blocks. Return the tables."""
        tables, runs = np.array(tables), []
        for rank, table in enumerate(tables):
            plan = Exchange(collective, rank, self.size, count, dtype_of(like), op, **options)
            arguments = plan.out_of_place(), table.ctypes.data, self.slots[rank], 0
            runs.append(self.runners[rank].start(*arguments))
        self.finish(runs)
        return tables

    def finish(self, runs):
        for _ in range(1000):
            for rank in self.random.sample(range(self.size), self.size):
                self.runners[rank].advance(0, 0)
            if all(run.state == "done" for run in runs):
                return
        raise AssertionError(f"not ended: {[run.error for run in runs]}")


def run_tensors(ranks, collective, rows, mapped, op=None, **options):
    """Do the collective on copies of `rows`, which are mapped on the ranks in `mapped`."""
    memory = regions.zeros(rows.numel() + regions.MIN_BYTES, rows.dtype)
    shared = memory[1 : 1 + rows.numel()].view_as(rows).copy_(rows)
    buffers = [shared[r] if r in mapped else rows[r].clone() for r in range(ranks.size)]
    runs = ranks.start(collective, [x.data_ptr() for x in buffers], rows[0], op, **options)
    ranks.finish(runs)
    return torch.stack(buffers)


@pytest.fixture
def mapping(library, monkeypatch):
    monkeypatch.setattr(regions._allocator, "library", library)


@pytest.mark.long
@pytest.mark.parametrize(
    "size, count, dtype",
    [(*case, name) for case in ((2, 300_007), (8, 70_001)) for name in ("float32", "bfloat16")]
    + [(3, 300_007, name) for name in ("float32", "float64", "bfloat16", "float16", "complex64")]
    + [(65, 20_011, "float32"), (65, 20_011, "float16")],
)
@pytest.mark.parametrize("reproducible", [False, True])
def test_mapped_buffers_get_the_slots_bits(library, mapping, size, count, dtype, reproducible):
    ranks, everyone = Node(library, size), range(size)
    torch.manual_seed(0)
    rows = torch.randn(size, count, dtype=getattr(torch, dtype))
    bounds = (0, 0, *chunk_bounds(count, size)[2:])  # rank 0's chunk is empty
    owned = torch.arange(size).repeat_interleave(torch.tensor(bounds).diff()), torch.arange(count)
    exact = rows.to(torch.complex128).mean(0)
    for collective, where in ("all_reduce", ...), ("reduce_scatter", owned):
        options = {"op": "mean", "bounds": bounds, "reproducible": reproducible}
        in_place, mixed = (
            run_tensors(ranks, collective, rows, mapped, **options)[where]
            for mapped in (everyone, everyone[1:])
        )
        assert torch.equal(in_place, mixed)
        assert (in_place - exact).abs().max() < 8 * torch.finfo(rows.dtype).eps
    assert (run_tensors(ranks, "all_gather", rows, everyone, bounds=bounds) == rows[owned]).all()
    assert (run_tensors(ranks, "broadcast", rows, everyone, root=1) == rows[1]).all()
    assert {slots.in_place for slots in ranks.slots} == {4}


def test_mapped_buffers_of_different_lengths_fail_on_all_ranks(library, mapping):
    ranks, runs = Node(library, 2), []
    buffers = [regions.zeros(count, torch.float32) for count in (20_000, 90_000)]
    for rank, x in enumerate(buffers):
        plan = Exchange("all_reduce", rank, 2, len(x), DTYPES["float32"], "sum")
        runs.append(ranks.runners[rank].start(plan, x.data_ptr(), ranks.slots[rank], 0))
    for runner in ranks.runners * 3:
        runner.advance(0, 0)
    assert all("is in another call" in run.error for run in runs)


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_a_stopped_peer_that_continues_leaves_an_abandoned_buffer_alone(library, mapping, turns):
    ranks = Node(library, 2)
    own, other = (regions.zeros(1 << 20, torch.float32).fill_(value) for value in (1, 2))
    runs = ranks.start("all_reduce", [own.data_ptr(), other.data_ptr()], own, "sum")
    for runner in ranks.runners[::-1] * turns + ranks.runners[:1] * 10:
        runner.advance(0, 0)
    assert runs[0].state == "active" and runs[0].peer == 1
    before = own.clone()
    ranks.slots[0].abandon()
    assert torch.equal(own, before)
    own[: 7 << 17] = before[: 7 << 17] = -5
    for _ in range(10):
        ranks.runners[1].advance(0, 0)
    assert torch.equal(own, before)
    assert (runs[1].state == "done") == bool((other == 3).all()) == (turns > 1)


@pytest.mark.parametrize("cut", [0, 5, 700_001])
@pytest.mark.parametrize("refused", ["", "by the kernel", "by the user"])
def test_two_ranks_gather_with_a_single_copy_unless_that_is_refused(request, library, cut, refused):
    ranks, rows = Node(library, 2), numbers(2, 1_200_003)
    allow_single_copy(library, refused != "by the user")
    request.addfinalizer(lambda: allow_single_copy(library, True))
    if refused == "by the kernel":  # clear rank 0's process id, in struct rank_head
        ranks.slots[0]._memory[512:520] = bytes(8)
    for _ in range(2):
        gathered = ranks.run("all_gather", rows, bounds=(0, cut, rows.shape[1]))
        assert (gathered == np.concatenate([rows[0, :cut], rows[1, cut:]])).all()
    if cut and single_copy_is_allowed():
        assert {slots.in_place for slots in ranks.slots} == {0 if refused else 2}


def single_copy_is_allowed():
    return ctypes.CDLL(None).process_vm_readv(*[ctypes.c_long(0)] * 6) == 0  # not under seccomp


def test_a_single_copy_from_an_abandoned_buffer_does_not_succeed(library):
    ranks, rows = Node(library, 2), numbers(2, 100_000)
    runs = ranks.start("all_gather", [row.ctypes.data for row in rows], rows[0], None)
    for rank in (1, 0):
        ranks.runners[rank].advance(0, 0)
    ranks.slots[0].abandon()
    for _ in range(10):
        ranks.runners[1].advance(0, 0)
    assert runs[1].state == "active" and runs[1].peer == 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("reproducible", [False, True])
def test_a_reduce_scatter_with_an_output_only_reads_its_input(
    library, mapping, dtype, reproducible
):
    ranks, rows = Node(library, 3), torch.randn(3, 3 * 50_001, dtype=dtype)
    want = run_tensors(ranks, "reduce_scatter", rows, range(3), "mean", reproducible=reproducible)
    inputs = regions.zeros(rows.numel(), dtype).view_as(rows).copy_(rows)
    outputs = rows.new_empty(3, 50_001)
    tables = [
        [*(block.data_ptr() for block in x.chunk(3)), *[output.data_ptr()] * 3]
        for x, output in zip(inputs, outputs, strict=True)
    ]
    ranks.run_tables("reduce_scatter", 3 * 50_001, rows, "mean", tables, reproducible=reproducible)
    assert torch.equal(inputs, rows) and torch.equal(outputs, want.view(9, -1)[::4])


def test_large_outputs_are_right_though_written_past_the_cache(library):
    ranks, rows = Node(library, 2, single_copy=False), numbers(2, 2 * 750_001).reshape(2, 2, -1)
    sources, count = [[block.ctypes.data for block in row] for row in rows], rows[0].size
    whole = np.zeros_like(rows)
    tables = [[*sources[r], *(block.ctypes.data for block in whole[r])] for r in range(2)]
    ranks.run_tables("all_gather", count, rows, None, tables)
    assert (whole == rows[[0, 1], [0, 1]]).all()
    ranks.run_tables("reduce_scatter", count, rows, "sum", tables)
    assert (whole[[0, 1], [0, 1]] == rows.sum(0)).all()


def all_to_all(ranks, sent, expected):
    """Send sent[r][s] numbers from r to s. Return the blocks, what arrived, and the reports."""
    every = range(ranks.size)
    sources = [[np.arange(sent[r][s]) + 1000 * r + s for s in every] for r in every]
    targets = [[np.full(expected[r][s], -1) for r in every] for s in every]
    tables = [
        [x.ctypes.data for x in blocks] + [x.nbytes for x in blocks] + [0] * 5
        for blocks in map(list.__add__, sources, targets)
    ]
    reports = ranks.run_tables("all_to_all", None, sources[0][0], None, tables)[:, -5:]
    return sources, targets, reports.tolist()


@pytest.mark.parametrize("way", ["slots", "single copy", "refused"])
@pytest.mark.parametrize("size", [2, 3, 17])
def test_an_all_to_all_delivers_blocks_of_any_lengths(request, library, size, way):
    ranks, rng = Node(library, size, single_copy=way != "slots"), np.random.default_rng(size)
    allow_single_copy(library, way != "refused")
    request.addfinalizer(lambda: allow_single_copy(library, True))
    short = rng.integers(0, 9, (size, size))
    one_long = short.copy()
    one_long[-1, 0] = 300_001  # beside ranks whose blocks go with their headers
    for sent in short, one_long, rng.integers(0, 100_000 // size, (size, size)), short * 0:
        sources, targets, reports = all_to_all(ranks, sent, sent)
        pairs = np.ndindex(size, size)
        assert all(np.array_equal(sources[r][s], targets[s][r]) for r, s in pairs)
        assert not np.any(reports)
        assert (
            ranks.run("all_reduce", numbers(size, 5000), "sum") == numbers(size, 5000).sum(0)
        ).all()
    if single_copy_is_allowed():
        assert (ranks.slots[0].in_place > 0) == (way == "single copy")


def test_all_ranks_of_an_all_to_all_learn_of_a_pair_that_disagrees(library):
    ranks, sent = Node(library, 3), np.full((3, 3), 4)
    expected = sent.copy()
    expected[1:, 0] = 3, 5  # rank 0 expects the right total
    _, targets, reports = all_to_all(ranks, sent, expected)
    assert reports == [[2, 1, 0, 4 * 8, 3 * 8]] * 3
    assert all((block == -1).all() for row in targets for block in row)


def numbers(size, count):
    return np.arange(count) * 7 + np.arange(size)[:, None] ** 2


@pytest.mark.long
@pytest.mark.parametrize("size", [3, 65, pytest.param(199, marks=pytest.mark.rare), 256])
def test_every_collective_gives_numpys_result(library, size):
    ranks = Node(library, size)
    for count in (1, 512, 513, 2049, 20_011):  # around the limits of one step, and several chunks
        rows = numbers(size, count)
        assert (ranks.run("all_reduce", rows, "sum") == rows.sum(0)).all()
    assert (ranks.run("broadcast", rows, root=size - 1) == rows[-1]).all()
    owners = np.repeat(np.arange(size), np.diff(chunk_bounds(count, size))), np.arange(count)
    assert (ranks.run("reduce_scatter", rows, "sum")[owners] == rows.sum(0)).all()
    assert (ranks.run("all_gather", rows) == rows[owners]).all()


@pytest.mark.long
@pytest.mark.parametrize("count", [5, 3001])
def test_reproducible_sums_of_many_ranks_follow_the_fixed_tree(library, count):
    rows = np.random.default_rng(0).standard_normal((131, count), np.float32)

    def total(tree):
        return rows[tree] if isinstance(tree, int) else total(tree[0]) + total(tree[1])

    found = Node(library, 131).run("all_reduce", rows, "sum", reproducible=True)
    assert (found == total(fixed_tree(131))).all()


@pytest.mark.parametrize("size, count", [(64, 2048), (64, 2049), (256, 512), (256, 513)])
def test_an_exchange_rests_only_if_the_others_can_end_without_its_rank(library, size, count):
    ranks, rows = Node(library, size), numbers(size, count)
    for rank, row in enumerate(rows):  # each is advanced once; the last finds all others' data
        plan = Exchange("all_reduce", rank, size, count, DTYPES["int64"], "sum")
        run = ranks.runners[rank].start(plan, row.ctypes.data, ranks.slots[rank], 0)
        ranks.runners[rank].advance(0, 0)
    assert (run.state == "done") == plan.rests == (count % 2 == 0)


def test_the_launcher_knows_the_size_of_the_slots_and_it_is_bounded(library):
    for size in range(2, 257):
        chunk = shared_memory.slot_chunk(size, shared_memory.CROWDED)
        nbytes = library.mt_slots_nbytes(size, chunk)
        assert nbytes <= 41 << 20
        assert shared_memory.slots_nbytes(size, 1) == pytest.approx(4 * nbytes, rel=0.02)
