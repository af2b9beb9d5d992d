"""Collectives and training on buffers that the ranks of a node map."""

import gc
import os
import random
import re
import resource
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import UsageError
from mpitrain.executors.runners import regions

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.many_ranks]
COUNT = 1 << 20


@pytest.fixture(autouse=True)
def _needs_slots(comm):
    if comm.engine.slots is None:  # without a compiler, or by MPITRAIN_EXECUTOR
        assert "CI" not in os.environ or "MPITRAIN_EXECUTOR" in os.environ, "run `make native`"
        pytest.skip("the native part is not in use")


def in_place(comm):
    """Return how many collectives have run in place."""
    return sum(slots.in_place for lane in comm.engine.lanes for slots in lane.slots or ())


def mapped_bytes(comm):
    """Return the physical memory of all ranks' mapped buffers."""
    comm.barrier()
    smaps = Path("/proc/self/smaps").read_text()
    sizes = re.findall(r"mpitrain-buffer.*?\nPss: +(\d+)", smaps, re.DOTALL)
    return 1024 * sum(comm.all_gather_object(sum(map(int, sizes))))


def file_of(x):
    """Return the entry of /proc/self/fd that the tensor maps."""
    inode = re.search(rf"{x.data_ptr():x}-(\S+ ){{4}}(\d+)", Path("/proc/self/maps").read_text())[2]
    files = (p for p in Path("/proc/self/fd").iterdir() if "mpitrain-buffer" in str(p.resolve()))
    return next(p for p in files if p.stat().st_ino == int(inode))


@contextmanager
def limited(kind, value):
    soft, hard = resource.getrlimit(kind)
    resource.setrlimit(kind, (value, hard))
    try:
        yield
    finally:
        resource.setrlimit(kind, (soft, hard))


def test_views_at_any_offset_are_reduced_while_ranks_are_late_and_reallocate(comm):
    same, own, before = random.Random(0), random.Random(comm.rank), in_place(comm)
    memory = comm.empty(COUNT)
    for number in range(40):
        if own.random() < 0.2:
            memory = comm.empty(COUNT + number)
        count, offset = same.randrange(5000, 300_000), own.randrange(1, 1000)
        x = memory.fill_(-1)[offset : offset + count].copy_(torch.arange(count) + comm.rank)
        work = comm.all_reduce(x, "mean", async_op=True)
        time.sleep(own.random() / 1000)
        assert torch.equal(work.result(), torch.arange(count) + (comm.size - 1) / 2)
        assert memory[offset - 1] == memory[offset + count] == -1
    assert in_place(comm) == before + 40


@pytest.mark.parametrize("shape", [(), (0, 3), 7, (300, 200)])
def test_empty_is_like_torchs(comm, shape):
    x = comm.empty(shape, torch.int64).fill_(1)
    assert (x.shape, x.dtype) == (torch.empty(shape).shape, torch.int64)
    assert (comm.all_reduce(x) == comm.size).all()
    assert (comm.all_reduce(x.share_memory_()) == comm.size**2).all()


@pytest.mark.parametrize("arguments", [(-1,), ("3",), (3, "float32"), (2, 3)])
def test_empty_names_a_bad_argument(comm, arguments):
    with pytest.raises(UsageError, match=f"shape={arguments[0]!r}"):
        comm.empty(*arguments)


def test_memory_is_taken_once_when_written_and_returned_although_peers_map_it(comm):
    gc.collect()
    before, x = mapped_bytes(comm), comm.empty(COUNT)
    assert mapped_bytes(comm) == before
    comm.all_reduce(x.fill_(1))
    assert mapped_bytes(comm) - before == pytest.approx(comm.size * x.nbytes, rel=0.01)
    status = file_of(x).stat()
    assert (status.st_mode & 0o777, status.st_nlink) == (0o600, 0)  # private, and without a name
    del x
    gc.collect()
    assert mapped_bytes(comm) == before


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_its_own_copy_of_the_values_at_the_fork(comm):
    x, children = comm.all_reduce(comm.empty(COUNT).zero_()).numpy(), []
    (wait, go), before = os.pipe(), in_place(comm)
    for value in 1, 2:
        x[5000:] = value
        if (child := os.fork()) == 0:
            os.close(go)
            os.read(wait, 1)
            right = x.sum() == value * (COUNT - 5000)
            x[:] = -1
            del x
            os._exit(not right or "mpitrain-buffer" in Path("/proc/self/maps").read_text())
        children.append(child)
    x[:] = 3
    comm.all_reduce(x)
    os.close(go)
    os.close(wait)
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]
    assert (x == 3 * comm.size).all() and in_place(comm) == before + 1


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_leaves_no_memory_behind_in_the_parent(comm):
    def resident():
        comm.barrier()
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    half_written = comm.empty(16 * COUNT)
    half_written[8 * COUNT :] = 1
    before = resident()
    if (child := os.fork()) == 0:
        os._exit(int(half_written.numpy().sum() != 8 * COUNT))
    assert os.waitpid(child, 0)[1] == 0
    assert resident() - before < half_written.nbytes / 4


@pytest.mark.parametrize(
    "kind, value", [(resource.RLIMIT_AS, 1 << 46), (resource.RLIMIT_FSIZE, 32 << 20)]
)
def test_a_resource_limit_gives_ordinary_memory_and_one_note(
    comm, monkeypatch, capsys, kind, value
):
    monkeypatch.setattr(regions._allocator, "may_note", True)
    with limited(kind, value):
        tensors = [comm.empty(9 * COUNT)[:COUNT] for _ in range(2)]
    before = in_place(comm)
    assert all((comm.all_reduce(x.fill_(1)) == comm.size).all() for x in tensors)
    assert in_place(comm) == before and capsys.readouterr().err.count("ulimit") == 1


def test_ranks_that_cannot_open_a_buffer_use_the_slots_with_one_note(comm, capfd):
    group, x, before = comm.split(0), comm.empty(COUNT), in_place(comm)
    if comm.rank == 1:  # its descriptor leads to another file, as under a foreign /proc
        with open(os.devnull) as null:
            os.dup2(null.fileno(), int(file_of(x).name))
    for _ in range(2):
        assert (group.all_reduce(x.fill_(1)) == comm.size).all()
    assert in_place(comm) == before
    assert capfd.readouterr().err.count("cannot map each other's buffers") == (comm.rank == 0)


def train(comm, options, after_step=lambda model: None):
    """Return the trained parameters, and how many collectives of the last step ran in place."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(200, 300), torch.nn.Linear(300, 200))
    adam = torch.optim.AdamW(model.parameters())
    optimizer = mt.DistributedOptimizer(adam, model, comm, bucket_bytes=1 << 18, **options)
    torch.manual_seed(comm.rank)
    for _ in range(12):
        before = in_place(comm)
        optimizer.zero_grad()
        model(torch.randn(4, 200)).square().mean().backward()
        optimizer.step()
        after_step(model)
    optimizer.close()
    return torch.nn.utils.parameters_to_vector(model.parameters()), in_place(comm) - before


@torch.no_grad()
def halve(model):
    for param in model.parameters():
        param.mul_(0.5)


@pytest.mark.parametrize(
    "options",
    [
        {"schedule": "wait_free"},
        {"schedule": "priority"},
        {"schedule": "dear"},
        {"synchronizer": mt.LocalSGD(every=2)},
        {"synchronizer": "stale"},
    ],
    ids=str,
)
def test_training_is_in_place_with_the_same_bits_and_own_parameters(comm, monkeypatch, options):
    mapped, calls = train(comm, options, halve)
    monkeypatch.setattr(regions._allocator, "library", None)
    private, no_calls = train(comm, options, halve)
    assert torch.equal(mapped, private) and calls > no_calls
    assert not no_calls or options == {"schedule": "dear"}  # it may gather with a single copy


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("options", [{"algorithm": "hierarchical"}, {"compressor": "int8"}])
def test_the_node_stage_between_nodes_is_in_place(comm, monkeypatch, options):
    nodes = tuple(rank // 2 for rank in range(comm.size))
    comm = Communicator(comm.mpi, comm.engine, nodes, timeout=60, name="pairs")
    mapped, calls = train(comm, {"schedule": "wait_free", **options})
    monkeypatch.setattr(regions._allocator, "library", None)
    assert torch.equal(mapped, train(comm, {"schedule": "wait_free", **options})[0])
    assert (calls > 0) == (comm.local_size > 1)


@pytest.mark.parametrize("schedule", ["wait_free", "priority"])
@pytest.mark.parametrize("most", [2, 12])
def test_kept_gradients_stay_and_suspend_the_mapping(comm, schedule, most):
    kept, options = [], {"schedule": schedule}

    def keep(model):
        if comm.rank == 1 and len(kept) < most:
            kept.append((model[0].weight.grad.detach(), model[0].weight.grad.clone()))

    params, calls = train(comm, options, keep)
    assert torch.equal(params, train(comm, options)[0])
    assert all(torch.equal(*pair) for pair in kept) and (calls > 0) == (most == 2)
