"""LARS and LAMB on MPI ranks, with clipping and loss scaling, against one process."""

import pytest
import torch
from methods import batch, loss_of, network, values

import mpitrain as mt

pytestmark = [pytest.mark.mpi, pytest.mark.filterwarnings("error:.*falls back")]


def train(net, optimizer, ranks, clip):
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for step in range(5):
        optimizer.zero_grad()
        loss = loss_of(net, torch.cat([batch(rank, step) for rank in ranks]))
        scaler.scale(loss * (torch.inf if step == 2 else 1)).backward()
        scaler.unscale_(optimizer)
        clip(0.2)
        scaler.step(optimizer)
        scaler.update()
    return values(net)


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("cls", [mt.LARS, mt.LAMB])
@pytest.mark.parametrize("schedule", ["dear", "priority", "wait_free", "at_end"])
def test_every_schedule_gives_one_process(comm, cls, schedule):
    plain, net = network(), network()
    expected = train(
        plain,
        cls(plain.parameters(), lr=0.1, weight_decay=0.1),
        range(comm.size),
        lambda limit: torch.nn.utils.clip_grad_norm_(plain.parameters(), limit),
    )
    inner = cls(net.parameters(), lr=0.1, weight_decay=0.1)
    with mt.DistributedOptimizer(inner, net, comm, schedule=schedule) as optimizer:
        found = train(net, optimizer, [comm.rank], optimizer.clip_grad_norm_)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)
