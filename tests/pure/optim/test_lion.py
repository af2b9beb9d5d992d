"""Lion and Signum, against their formulas in float64 and against pytorch_optimizer."""

from functools import partial

import numpy
import pytest
import torch
from methods import batch, loss_of, network, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError


def test_lion_in_numbers():
    param = torch.nn.Parameter(torch.tensor([8.0, 8.0, 8.0]))
    optimizer = mt.Lion([param], lr=1.0, betas=(0.5, 0.75), weight_decay=0.5)
    param.grad = torch.tensor([4.0, -4.0, 0.0])
    optimizer.step()
    assert param.tolist() == [3, 5, 4]
    param.grad = torch.tensor([-2.0, 0.5, 0.0])  # outweighs a momentum of 1, but not one of -1
    optimizer.step()
    assert param.tolist() == [2.5, 3.5, 2]
    assert optimizer.state[param]["exp_avg"].tolist() == [0.25, -0.625, 0]


@pytest.mark.parametrize(
    "kind, options, betas",
    [
        (mt.Lion, {}, (0.9, 0.99)),
        (mt.Signum, {"momentum": 0.8}, (0.8, 0.8)),
        (mt.Signum, {"momentum": 0}, (0, 0)),
    ],
)
def test_steps_follow_the_formula(kind, options, betas):
    expected, *grads = numpy.random.default_rng(0).normal(size=(21, 50))
    param, unused = torch.tensor(expected), torch.ones(3)
    optimizer = kind([param, unused], lr=0.1, weight_decay=0.2, **options)
    scheduler, momentum = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), 0
    for step, grad in enumerate(grads):
        param.grad = torch.tensor(grad).to_sparse() if step % 2 else torch.tensor(grad)
        assert optimizer.step(lambda: 7) == 7
        scheduler.step()
        signs = numpy.sign(betas[0] * momentum + (1 - betas[0]) * grad)
        expected = expected - 0.1 * 0.9**step * (signs + 0.2 * expected)
        momentum = betas[1] * momentum + (1 - betas[1]) * grad
    numpy.testing.assert_allclose(param, expected, rtol=0, atol=1e-13)
    assert unused.tolist() == [1, 1, 1] and unused not in optimizer.state


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["wait_free", "dear"])
def test_lion_on_ranks_equals_pytorch_optimizer_in_one_process(schedule):
    import pytorch_optimizer

    options, net = {"lr": 0.01, "weight_decay": 0.3}, network()
    theirs = pytorch_optimizer.Lion(net.parameters(), **options)
    for step in range(6):
        theirs.zero_grad()
        loss_of(net, torch.cat([batch(rank, step) for rank in range(3)])).backward()
        theirs.step()
    found = trained(3, 6, partial(mt.Lion, **options), schedule=schedule)
    torch.testing.assert_close(found[0][0], values(net), rtol=0, atol=1e-13)
    assert found[0][1].sharded == (schedule == "dear")


@pytest.mark.parametrize(
    "kind, option, value",
    [
        (mt.Lion, "lr", -1),
        (mt.Lion, "weight_decay", float("nan")),
        (mt.Lion, "betas", 0.9),
        (mt.Lion, "betas", (0.9, 1)),
        (mt.Signum, "momentum", 1.0),
    ],
)
def test_an_invalid_option_is_named(kind, option, value):
    with pytest.raises(UsageError, match=rf"{kind.__name__}\({option}=.*give"):
        kind([torch.zeros(1)], **{option: value})
    with pytest.raises(UsageError, match=option):
        kind([{"params": [torch.zeros(1)], option: value}])


@pytest.mark.parametrize("kind", [mt.Lion, mt.Signum])
def test_a_nan_in_the_gradient_reaches_its_weight(kind):
    param = torch.zeros(4)
    param.grad = torch.tensor([torch.nan, 2.0, 0.0, -1e-42])
    kind([param], lr=1.0).step()
    assert param[0].isnan() and param[1:].tolist() == [-1, 0, 1]


def test_a_nan_of_one_rank_is_not_outvoted():
    def program(comm):
        net = network()
        lion = mt.Lion(net.parameters())
        opt = mt.DistributedOptimizer(lion, net, comm, synchronizer="majority_vote")
        loss_of(net, batch(comm.rank, 0)).backward()
        if comm.rank == 1:
            net[0].weight.grad[0, 0] = torch.nan
        opt.step()
        return [bool(param.isnan().any()) for param in net.parameters()]

    assert run(3, program) == [[True, False, False, False]] * 3
