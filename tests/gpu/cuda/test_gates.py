"""Streams that wait for the host: `wait` returns at once, and nothing is late or stuck for it."""

import time

import pytest
import torch
from device_training import batch, model

import mpitrain as mt

LATE = 1.0  # seconds by which rank 1 comes later


@pytest.fixture
def gates(device):
    """The device, whose streams wait for the host: only `by_gates` asks for it."""
    return device


pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize("device", ["by_gates"], indirect=True),
    pytest.mark.each_transport,
]


def late(comm):
    """Let rank 1 be late."""
    comm.barrier()
    time.sleep(LATE if comm.rank == 1 else 0)


def test_wait_does_not_wait_for_the_other_ranks(comm, gates):
    """The others begin only when rank 0 has returned from it."""
    x, channel = gates.on(torch.full((1000,), comm.rank + 1.0)), comm.lane("go")
    if comm.rank:
        channel.all_reduce(torch.ones(1)).wait()
    comm.all_reduce(x, async_op=True).wait()
    x.mul_(2)
    if comm.rank == 0:
        channel.all_reduce(torch.ones(1)).wait()
    assert (gates.read(x) == comm.size * (comm.size + 1)).all()


@pytest.mark.parametrize("compressor", ["int8", "int4"])
def test_a_late_rank_does_not_make_a_compressor_flood_the_stream(
    comm, gates, monkeypatch, compressor
):
    """A rank that must drain a flooded stream is late in turn, and more so in every phase."""
    net, waits, wait_event = model(gates, width=64), [], torch.cuda.Stream.wait_event
    plain = torch.optim.SGD(net.parameters(), lr=0.1)
    with mt.DistributedOptimizer(plain, net, compressor=compressor) as optimizer:
        x = gates.on(batch(0, comm.rank)[0])
        net(x).sum().backward()
        optimizer.step()

        def counted(stream, event):
            waits.append(event)
            # The step has three collectives, and each needs less than ten waits.
            assert len(waits) < 30, "waits are queued on the stream in a loop"
            wait_event(stream, event)

        loss = net(x).sum()
        late(comm)
        with monkeypatch.context() as patch:
            patch.setattr(torch.cuda.Stream, "wait_event", counted)
            loss.backward()
        optimizer.step()
    assert waits


def test_memory_is_freed_while_a_stream_waits(comm, gates):
    """That takes calls of the driver that wait for all streams, which wait for the engine."""
    xs = [gates.on(torch.full((3_000_000,), comm.rank + 1.0)) for _ in range(3)]
    late(comm)
    works = [comm.all_reduce(x, async_op=True) for x in xs]
    unused = torch.empty(100_000_000, device=gates.where)
    works[2].wait()  # so that the engine has ended two when the gate opens
    del unused
    torch.cuda.empty_cache()
    works[0].wait()
    torch.cuda.synchronize()
    works[1].wait()
    for x in xs:
        assert (gates.read(x) == comm.size * (comm.size + 1) / 2).all()


def test_two_streams_that_wait_do_not_wait_for_each_other(comm, gates):
    """Rank 0 awaits first what rank 1 sends last: host functions may take turns."""
    lanes = [comm.lane(name) for name in ("one", "two")]
    xs = [gates.on(torch.ones(1000)) for _ in lanes]
    if comm.rank == 1:
        lanes[1].all_reduce(xs[1], op="sum").wait()
        assert (gates.read(xs[1]) == comm.size).all()
        lanes[0].all_reduce(xs[0], op="sum").wait()
    else:
        works = [lane.all_reduce(x, op="sum") for lane, x in zip(lanes, xs, strict=True)]
        works[0].wait()
        with torch.cuda.stream(torch.cuda.Stream(gates.where)):
            works[1].wait()
            assert (xs[1].cpu() == comm.size).all()
    assert (gates.read(xs[0]) == comm.size).all()
