"""The native slots with up to 256 ranks, which one thread advances in turn, in a seeded order."""

import mmap
import random

import numpy as np
import pytest

from mpitrain.collectives.recursive import fixed_tree
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners import native
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.node import Exchange, Slots
from mpitrain.utils import shared_memory


@pytest.fixture(scope="module")
def library():
    found = native.load()
    assert found, native.reason()
    return found


class Node:
    """All ranks of a node."""

    def __init__(self, library, size):
        chunk = shared_memory.slot_chunk(size, shared_memory.CHUNK)
        memory = mmap.mmap(-1, library.mt_slots_nbytes(size, chunk))
        self.slots = [Slots(library, memory, rank, size, chunk) for rank in range(size)]
        self.runners = [native.NativeRunner(library) for _ in range(size)]
        self.size, self.random = size, random.Random(size)

    def run(self, collective, rows, op=None, **options):
        """Do the collective on a copy of `rows`, one for each rank, and return that."""
        rows, dtype, runs = rows.copy(), DTYPES[rows.dtype.name], []
        for rank, row in enumerate(rows):
            plan = Exchange(collective, rank, self.size, len(row), dtype, op, **options)
            runs.append(self.runners[rank].start(plan, row.ctypes.data, self.slots[rank], 0))
        for _ in range(100):
            for rank in self.random.sample(range(self.size), self.size):
                self.runners[rank].advance(0, 0)
            if all(run.state == "done" for run in runs):
                return rows
        raise AssertionError(f"{collective} has not ended: {[run.error for run in runs]}")


def numbers(size, count):
    return np.arange(count) * 7 + np.arange(size)[:, None] ** 2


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
