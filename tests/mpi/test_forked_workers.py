"""A forked worker sees its rank's state, as under plain Python, and cannot disturb the rank."""

import multiprocessing
import signal
from contextlib import closing

import pytest
import torch
import torch.distributed as dist
from methods import batch, loss_of, network, sgd, values
from torch.utils.data import DataLoader, IterableDataset

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.runtime.preemption.ending import Ending

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]
REFUSAL = "a forked process, such as a DataLoader worker, cannot communicate"


class Calls(IterableDataset):
    def __init__(self, function):
        self.function = function

    def __iter__(self):
        yield self.function()


def in_worker(function):
    (result,) = DataLoader(
        Calls(function), batch_size=None, num_workers=1, timeout=60, multiprocessing_context="fork"
    )
    return result


def refusal_in_worker(function):
    def call():  # a loader that has raised takes 5 s to shut down
        with pytest.raises(UsageError) as caught:
            function()
        return str(caught.value)

    return in_worker(call)


@pytest.fixture
def group(comm):
    dist.init_process_group("mpitrain")
    yield
    dist.destroy_process_group()


def test_a_worker_reads_its_rank_but_cannot_communicate(comm, group):
    x = torch.ones(2)
    bound = comm.bind("all_reduce", x)
    comm.all_reduce(torch.ones(2))  # the next takes the fast path
    assert in_worker(lambda: (dist.get_rank(), dist.get_world_size(), mt.init().rank)) == [
        comm.rank,
        comm.size,
        comm.rank,
    ]
    for call in (
        lambda: comm.all_reduce(x),
        bound,
        lambda: dist.all_reduce(x),
        dist.barrier,
        lambda: dist.send(x, (comm.rank + 1) % comm.size),
    ):
        assert REFUSAL in refusal_in_worker(call)
    assert bound().tolist() == [comm.size] * 2


def test_a_worker_leaves_a_collective_in_flight_to_its_rank(comm):
    x, lane = torch.ones(8), comm.lane("buckets")
    if comm.rank == 0:
        work = lane.all_reduce(x, "sum")
        assert REFUSAL in refusal_in_worker(work.wait)
    comm.barrier()
    if comm.rank > 0:
        work = lane.all_reduce(x, "sum")
    assert work.result().tolist() == [comm.size] * 8


@pytest.mark.parametrize("schedule", ["priority", "dear"])
def test_a_worker_forked_after_a_step_sees_the_new_parameters(comm, schedule):
    net = network()
    optimizer = mt.DistributedOptimizer(
        sgd(net.parameters()), net, comm, schedule=schedule, bucket_bytes=64
    )
    for step in range(4):
        optimizer.zero_grad()
        loss_of(net, batch(comm.rank, step)).backward()
        optimizer.step()
    seen = in_worker(lambda: values(net))
    optimizer.synchronize()
    torch.testing.assert_close(seen, values(net), rtol=0, atol=0)


def test_terminate_ends_a_worker_of_a_rank_that_catches_sigterm(comm):
    context = multiprocessing.get_context("fork")
    started = context.Event()
    worker = context.Process(target=lambda: (started.set(), signal.pause()), daemon=True)
    with closing(Ending(comm)):
        worker.start()
    assert started.wait(60)
    worker.terminate()
    worker.join(60)
    assert worker.exitcode == -signal.SIGTERM
