"""Two models with an optimizer and a backward each: a rank may leave out that of the second.

Not tested, because it cannot work: one backward that touches both on one rank and one on another.
Its end waits for the gradients of each optimizer in turn, so that the ranks wait for each other.
bucket_bytes is given, for "auto" measures inside step(), where all ranks must then be at once.
"""

import gc

import pytest
import torch

import mpitrain as mt

pytestmark = pytest.mark.mpi(min_size=2)


def models():
    """Two linear models, the same on every rank."""
    torch.manual_seed(1)
    return [torch.nn.Linear(4, 3).double(), torch.nn.Linear(3, 2).double()]


def losses(pair, rank, step):
    """The loss of each model on one rank's batch; that of the second on even ranks only."""
    x = torch.arange(8.0, dtype=torch.float64).reshape(2, 4) + rank + step
    first = pair[0](x).square().mean()
    return [first, pair[1](x[:, :3]).square().mean() if rank % 2 == 0 else None]


@pytest.mark.parametrize("schedule", ["wait_free", "at_end"])
def test_a_rank_without_a_backward_for_the_second_does_not_disagree(comm, schedule):
    ours, twins = models(), models()
    optimizers = [
        mt.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.01),
            model,
            schedule=schedule,
            bucket_bytes=1 << 20,
        )
        for model in ours
    ]
    plain = [torch.optim.SGD(model.parameters(), lr=0.01) for model in twins]
    for step in range(5):
        for optimizer in (*optimizers, *plain):
            optimizer.zero_grad()
        for loss in losses(ours, comm.rank, step):
            if loss is not None:
                loss.backward()
        every = [loss for rank in range(comm.size) for loss in losses(twins, rank, step)]
        (sum(loss for loss in every if loss is not None) / comm.size).backward()
        for optimizer in (*optimizers, *plain):
            optimizer.step()
    for model, twin in zip(ours, twins, strict=True):
        for p, q in zip(model.parameters(), twin.parameters(), strict=True):
            torch.testing.assert_close(p, q, rtol=1e-12, atol=1e-12)


def test_each_of_two_optimizers_tells_of_a_request_to_save_once(comm):
    ours = models()
    optimizers = [
        mt.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.01), model, bucket_bytes=1 << 20
        )
        for model in ours
    ]
    told = []
    for step in range(12):
        for optimizer, model in zip(optimizers, ours, strict=True):
            optimizer.zero_grad()
            model(torch.ones(1, model.in_features, dtype=torch.float64)).sum().backward()
            optimizer.step()
            if step in (3, 7) and optimizer is optimizers[step == 7] and comm.rank == 0:
                comm.control.save = True  # between the two, or after both
        told.append([optimizer.save_requested for optimizer in optimizers])
    assert [sum(column) for column in zip(*told, strict=True)] == [2, 2]


def test_parameters_that_the_model_has_not_begin_equal_too(comm):
    model, scale = models()[0], torch.nn.Parameter(torch.full((3,), comm.rank + 1.0).double())
    inner = torch.optim.SGD([*model.parameters(), scale], lr=0.1)
    optimizer = mt.DistributedOptimizer(inner, model)
    optimizer.zero_grad()
    (model(torch.ones(2, 4).double() + comm.rank) * scale).sum().backward()
    optimizer.step()
    assert all(
        torch.equal(scale.detach(), other) for other in comm.all_gather(scale.detach().clone())
    )


@pytest.mark.long
def test_the_lane_of_an_optimizer_that_is_gone_serves_the_next(comm):
    """Else every fold of a cross-validation would keep a communicator and shared memory."""
    counts = []  # not which lane: earlier tests' are given back in between, too
    for _ in range(4):
        model = models()[0]
        optimizer = mt.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1),
            model,
            schedule="dear",
            bucket_bytes=1 << 20,
        )
        for _ in range(2):
            optimizer.zero_grad()
            model(torch.ones(2, 4).double()).sum().backward()
            optimizer.step()
        counts.append(len(comm._lanes))
        del optimizer
        gc.collect()
    assert counts == counts[:1] * 4
