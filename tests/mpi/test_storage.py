"""Collectives follow a storage that moves, and refuse a tensor that has none."""

import pytest
import torch
from methods import batch, loss_of, network, sgd, values

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]

MOVES = {
    "share_memory": torch.Tensor.share_memory_,
    "set": lambda x: x.set_(x.clone()),
    "data": lambda x: setattr(x, "data", x.clone()),
    "resize": lambda x: x.resize_(1 << 16).resize_(8),
}


@pytest.mark.parametrize("move", MOVES)
@pytest.mark.parametrize(
    "collective, algorithm",
    [("all_reduce", "auto"), ("all_reduce", "ring"), ("all_reduce", "library"), ("reduce", "auto")],
)
def test_a_bound_collective_follows_its_tensor(comm, move, collective, algorithm):
    for call in (lambda bound: bound(), lambda bound: bound.start().wait()):
        x = torch.zeros(8)
        bound = comm.bind(collective, x, algorithm=algorithm)
        call(bound)
        MOVES[move](x)
        x.fill_(comm.rank + 1)
        call(bound)
        reduced = collective == "all_reduce" or comm.rank == 0
        assert x.tolist() == [sum(range(comm.size + 1)) if reduced else comm.rank + 1] * 8


@pytest.mark.parametrize(
    "change, message",
    [
        (lambda x: x.resize_(4), "now float32 x 4"),
        (lambda x: x.untyped_storage().resize_(0), "no ordinary storage"),
    ],
)
def test_a_bound_collective_refuses_a_tensor_that_no_longer_fits(comm, change, message):
    x = torch.zeros(8)
    bound = comm.bind("all_reduce", x)
    change(x)
    with pytest.raises(UsageError, match=message):
        bound()


@pytest.mark.parametrize("schedule", ["auto", "wait_free", "priority", "dear"])
@pytest.mark.parametrize("read_first", [False, True])
def test_share_memory_between_steps_changes_no_result(comm, schedule, read_first):
    """read_first: the first layer has arrived, and later buckets may be in flight."""
    net, reference = network(), network()
    optimizer = mt.DistributedOptimizer(
        sgd(net.parameters()), net, comm, schedule=schedule, bucket_bytes=64
    )
    plain = sgd(reference.parameters())
    for step in range(6):
        if step == 3:
            if read_first:
                net[0].weight.sum()
            net.share_memory()
        optimizer.zero_grad()
        loss_of(net, batch(comm.rank, step)).backward()
        optimizer.step()
    for step in range(6):
        plain.zero_grad()
        loss_of(reference, torch.cat([batch(rank, step) for rank in range(comm.size)])).backward()
        plain.step()
    optimizer.synchronize()
    assert all(param.is_shared() for param in net.parameters())
    torch.testing.assert_close(values(net), values(reference), rtol=0, atol=1e-13)


@pytest.mark.parametrize(
    "options",
    [
        {"compressor": "int8"},
        {"compressor": "int8", "schedule": "dear"},
        {"compressor": "top_k", "schedule": "priority"},
        {"synchronizer": "local_sgd"},
        {"synchronizer": "gossip"},
    ],
    ids=str,
)
def test_share_memory_changes_no_bit_of_a_compressed_or_local_run(comm, options):
    def train(share_at):
        net = network()
        optimizer = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, bucket_bytes=64, **options
        )
        for step in range(6):
            if step == share_at:
                net.share_memory()
            optimizer.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            optimizer.step()
        optimizer.synchronize()
        return values(net)

    torch.testing.assert_close(train(share_at=3), train(share_at=None), rtol=0, atol=0)


def moved_in_flight(comm, start, move):
    """Return the Work of start(). Rank 0 calls move() before any other rank has started."""
    if comm.rank == 0:
        work = start()
        move()
    comm.barrier()
    return work if comm.rank == 0 else start()


@pytest.mark.parametrize("count", [4, 1 << 16])
@pytest.mark.parametrize("bound", [False, True])
def test_a_bucket_in_flight_arrives_in_storage_that_has_moved(comm, count, bound):
    (part,), lane = Arena([torch.zeros(count)], [0]).parts, comm.lane("buckets")
    part.span.fill_(comm.rank)
    start = (
        lane.bind("all_reduce", part.span, "sum").start
        if bound
        else lambda: lane.all_reduce(part.span, "sum")
    )
    moved_in_flight(comm, start, part.span.share_memory_).wait()
    assert part.span.unique().tolist() == [sum(range(comm.size))]


@pytest.mark.parametrize("move", ["set", "data"])
@pytest.mark.parametrize("algorithm", ["auto", "ring", "library"])
def test_wait_raises_if_the_operand_has_moved_in_flight(comm, move, algorithm):
    x, lane = torch.ones(8), comm.lane("buckets")
    lane.all_reduce(torch.ones(8), "sum", algorithm).wait()  # the next takes the fast path
    work = moved_in_flight(
        comm, lambda: lane.all_reduce(x, "sum", algorithm), lambda: MOVES[move](x)
    )
    if comm.rank == 0:
        with pytest.raises(UsageError, match=r"moved to other memory before wait\(\)"):
            work.wait()
    else:
        assert work.result().tolist() == [comm.size] * 8


class Wrapper(torch.Tensor):
    """A tensor subclass without storage, built like DTensor."""

    @staticmethod
    def __new__(cls, count, offset=0):
        return torch.Tensor._make_wrapper_subclass(cls, (count,), (1,), offset)

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        assert func is torch.ops.aten.detach.default
        return Wrapper(args[0].numel())


def freed(count, offset):
    x = torch.zeros(offset + count)[offset:]
    x.untyped_storage().resize_(0)
    return x


@pytest.mark.parametrize("make", [Wrapper, freed])
@pytest.mark.parametrize("offset", [0, 4096])
def test_every_collective_refuses_a_tensor_without_storage(comm, make, offset):
    comm.all_reduce(torch.zeros(comm.size))  # the next of this size takes the fast path
    for collective in (
        comm.all_reduce,
        comm.broadcast,
        comm.reduce,
        comm.reduce_scatter,
        comm.all_gather,
        comm.all_gather_v,
        comm.all_to_all,
        lambda x: comm.all_reduce([x]),
        lambda x: comm.bind("all_reduce", x),
    ):
        with pytest.raises(UsageError, match="no ordinary storage"):
            collective(make(comm.size, offset))


def test_the_optimizer_names_a_parameter_without_storage(comm):
    net = torch.nn.Linear(2, 2)
    net.bias = torch.nn.Parameter(Wrapper(2))
    with pytest.raises(UsageError, match="'bias' is a Wrapper.*FSDP2"):
        mt.DistributedOptimizer(sgd(net.parameters()), net, comm)
