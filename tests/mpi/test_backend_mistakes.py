"""What cannot be meant is refused by torch.distributed over mpitrain, and the group goes on."""

import pytest
import torch
import torch.distributed as dist
from all_to_all_ways import all_to_all_by
from torch.distributed import ReduceOp

from mpitrain import backend
from mpitrain.backend import members
from mpitrain.errors import Disagreement, Timeout

pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module", autouse=True)
def group():
    if not hasattr(dist.Backend, "MPITRAIN"):  # installed before the entry point was there
        backend.register()
    dist.init_process_group()
    yield
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def goes_on(group):
    yield
    x = torch.ones(1)
    dist.all_reduce(x)
    assert x.item() == dist.get_world_size()


@pytest.fixture
def size():
    return dist.get_world_size()


def test_bits_of_floats_are_refused():
    with pytest.raises(ValueError, match="need an integer dtype"):
        dist.all_reduce(torch.ones(1), ReduceOp.BXOR)


@pytest.mark.parametrize(
    "call",
    [
        lambda x, rank: dist.send(x, rank),
        lambda x, rank: dist.recv(x, rank),
        lambda x, rank: dist.gather(x, dst=rank),
        lambda x, rank: dist.scatter(x, src=rank),
        lambda x, rank: dist.broadcast(x, rank),
        lambda x, rank: dist.reduce(x, rank),
    ],
    ids=["send", "recv", "gather", "scatter", "broadcast", "reduce"],
)
def test_a_rank_that_is_none(size, call):
    with pytest.raises(ValueError, match=f"{size + 1}: give a rank from 0 to {size - 1}"):
        call(torch.ones(1), size + 1)


@pytest.mark.parametrize("tag", [-1, 2**40])
def test_a_tag_that_mpi_has_not(size, tag):
    for call in (dist.recv, lambda x, tag: dist.send(x, (dist.get_rank() + 1) % size, tag=tag)):
        with pytest.raises(ValueError, match="takes tags from 0 to"):
            call(torch.ones(1), tag=tag)


def test_lengths_that_do_not_fit_are_refused_before_anything_moves(size):
    with pytest.raises(ValueError, match=f"must have {4 * size}"):
        dist.reduce_scatter_tensor(torch.empty(4), torch.empty(3))
    with pytest.raises(ValueError, match="rows, to be divided"):
        dist.all_to_all_single(torch.empty(size), torch.empty(size), None, [2] * size)
    with pytest.raises(ValueError, match=f"divided as .{size}. among {size} ranks"):
        dist.all_to_all_single(torch.empty(size), torch.empty(size), [size])
    with pytest.raises(ValueError, match="sends itself 2 of float32 and expects 1 of"):
        dist.all_to_all_single(torch.empty(size), torch.empty(2 * size))


def test_what_fails_while_it_is_called_is_a_runtime_error_too(monkeypatch):
    def fail(*_):
        raise Timeout("nobody came")

    for name in ("repeat", "barrier"):
        monkeypatch.setattr(dist.group.WORLD._ctx, name, fail)
    for call in (lambda: dist.all_reduce(torch.ones(1)), dist.barrier):
        with pytest.raises(RuntimeError, match="nobody came"):
            call()


@pytest.mark.parametrize("only_torch", [True, False])
def test_the_next_group_of_all_ranks_brings_its_own_timeout(monkeypatch, only_torch):
    rank_set = dist.group.WORLD.rank_set
    engine = rank_set.comm.engine
    monkeypatch.setattr(engine, "timeout", 50)
    monkeypatch.setattr(rank_set, "only_torch", only_torch)
    assert members.open_world(70.0) is rank_set and engine.timeout == (70 if only_torch else 50)


def test_a_group_of_two_backends_is_refused():
    with pytest.raises(ValueError, match="make two groups"):
        dist.new_group(backend="cpu:mpitrain,cuda:gloo")


@pytest.mark.parametrize("as_view", [False, True])
def test_backward_raises_the_error_of_a_hooks_callback(as_view):
    def decode(future):
        raise LookupError("no codebook")

    def hook(state, bucket):
        future = dist.all_reduce(bucket.buffer(), async_op=True).get_future()
        return future.then(decode).then(lambda done: done.value())

    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Linear(2, 1), gradient_as_bucket_view=as_view
    )
    model.register_comm_hook(None, hook)
    with pytest.raises(RuntimeError, match="LookupError: no codebook"):
        model(torch.ones(1, 2)).sum().backward()


def without_storage(kind, size):
    from torch._subclasses import FakeTensorMode
    from torch.distributed.tensor import DTensor, init_device_mesh

    x = torch.ones(size)
    if kind == "freed":
        x.untyped_storage().resize_(0)
        return x
    if kind == "dtensor":
        return DTensor.from_local(x, init_device_mesh("cpu", (size,)))
    return x.to("meta") if kind == "meta" else FakeTensorMode().from_tensor(x)


@pytest.mark.filterwarnings("ignore:Accessing the data pointer")
@pytest.mark.parametrize("kind", ["freed", "meta", "fake", "dtensor"])
def test_a_tensor_without_storage_is_refused(size, kind):
    x, rank = without_storage(kind, size), dist.get_rank()
    parts = None if rank else [torch.ones(size) for _ in range(size)]
    for call in (
        lambda: dist.all_reduce(x),
        lambda: dist.broadcast(x, 0),
        lambda: dist.gather(x, parts),
        lambda: dist.scatter(x, parts),
        lambda: dist.all_to_all_single(x, torch.ones(size)),
        lambda: dist.all_to_all_single(torch.ones(size), x),
        lambda: dist.all_gather_into_tensor(x, torch.ones(1)),
        lambda: dist.all_gather_into_tensor(torch.ones(size * size), x),
        lambda: dist.reduce_scatter_tensor(torch.ones(1), x),
        lambda: dist.send(x, (rank + 1) % size),
        lambda: dist.recv(x, (rank + 1) % size),
    ):
        with pytest.raises(ValueError, match="storage|meta"):
            call()


MOVES = {
    "gather": lambda x, chunks, **how: dist.gather(x, chunks, dst=0, **how),
    "scatter": lambda x, chunks, **how: dist.scatter(x, chunks, src=0, **how),
    "all_to_all": lambda x, _, **how: dist.all_to_all_single(x.clone(), x, **how),
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", MOVES)
def test_types_and_sizes_that_differ_between_ranks_are_named(size, name):
    def call(x, **how):
        chunks = [x.clone() for _ in range(size)] if dist.get_rank() == 0 else None
        return MOVES[name](x, chunks, **how)

    is_odd = dist.get_rank() == 1
    x = torch.ones(size, dtype=torch.int32 if is_odd else torch.float32)
    with pytest.raises(Disagreement, match=f"{name}: rank 0 passes float32 and rank 1 int32"):
        call(x)
    with pytest.raises(Disagreement, match="rank 1 int32"):
        call(x, async_op=True).wait()
    with pytest.raises(Disagreement, match=r"is sent \d+ elements, but its output has \d+"):
        call(torch.ones(size * (1 + is_odd)))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("way", ["slots", "messages"])
def test_a_repeated_all_to_all_is_compared_too(comm, size, way):
    def call(count):
        dist.all_to_all_single(output := torch.zeros(size * count), torch.ones(size * count))
        assert output.all()

    with all_to_all_by(way, comm):
        call(1)
        call(2)
        with pytest.raises(Disagreement, match=r"all_to_all: rank \d is sent \d+ elements"):
            call(1 + (comm.rank == 1))
        call(1)
