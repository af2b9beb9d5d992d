"""What a rank announces without being asked, for which no deadline passes."""

import random

import pytest
import torch

import mpitrain as mt
from mpitrain.executors.watchdog.remote_status import REQUEST_TAG, RemoteStatus

pytestmark = pytest.mark.mpi


def announced(comm):
    """What this rank's status page says it is busy with."""
    return comm.engine.witness.content()["busy"]


@pytest.mark.long
def test_the_first_step_and_later_compilations_are_announced(comm):
    seen = []

    def backend(module, _):
        seen.append(announced(comm))
        return module.forward

    torch._dynamo.reset()
    model = torch.nn.Linear(3, 2)
    optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    compiled = torch.compile(model, backend=backend, dynamic=False)
    for rows in (2, 2, 5):
        compiled(torch.ones(rows, 3)).sum().backward()
        seen.append(announced(comm))
        optimizer.step()
        assert announced(comm) == ""
        optimizer.zero_grad()
    assert seen == ["the first step"] * 2 + [""] + ["a compilation", ""]
    assert comm.engine.witness.content()["step"] == 3


@pytest.mark.many_ranks
def test_checkpoints_are_announced(comm, tmp_path_factory):
    seen = []

    class Scheduler:
        def state_dict(self):
            seen.append(announced(comm))
            return {}

        def load_state_dict(self, _):
            seen.append(announced(comm))

    path = comm.broadcast_object(str(tmp_path_factory.mktemp("announced")))
    with mt.Checkpoints(path, comm=comm) as checkpoints:
        checkpoints.save(1, scheduler=Scheduler())
        assert checkpoints.load(scheduler=Scheduler()) == 1
    assert seen and set(seen) == {"a checkpoint"} and announced(comm) == ""


def test_an_optimizer_that_never_steps_excuses_nobody(comm):
    model, frozen = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)
    optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    idle = mt.DistributedOptimizer(torch.optim.SGD(frozen.parameters(), lr=0.1), frozen)
    assert announced(comm) == "the first step"
    model(torch.ones(2, 3)).sum().backward()
    optimizer.step()
    assert announced(comm) == "" and idle.steps == 0


def test_nothing_is_under_way_at_the_end_though_answers_were_late(comm):
    """MPI_Finalize asks for that; an MPI that keeps messages in its memory does not notice."""
    mine = comm.mpi.Dup()
    remote = RemoteStatus(mine)
    for peer in range(comm.size):
        for _ in range(3):
            remote.send(peer, REQUEST_TAG, random.Random(peer).randbytes(100_000))
    remote.settle(30.0)
    comm.barrier()
    assert not mine.Iprobe() and not remote._sends and not remote._receives
    mine.Free()
