"""A round's result reaches master weights. The oracle is the same run on a float32 model."""

from unittest import mock

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.synchronizers.inner import master_weights

STEPS, SIZE = 10, 3


class MasterSGD(torch.optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        for param in group["params"]:
            master = self.state[param].setdefault("copy", param.float().clone())
            param.copy_(master.sub_(param.grad, alpha=group["lr"]))


def train(method, make_optimizer, dtype=torch.float32, initial=1.0):
    """Return each rank's weight and its state. The gradient is the rank, whatever the weight."""

    def program(comm):
        model = torch.nn.ParameterList([torch.full((5,), initial, dtype=dtype)])
        inner = make_optimizer(model.parameters(), lr=1e-4)  # a step is lost in 16 bits
        optimizer = mt.DistributedOptimizer(inner, model, comm, synchronizer=method)
        for _ in range(STEPS):
            optimizer.zero_grad()
            (comm.rank * model[0].sum()).backward()
            optimizer.step()
        optimizer.synchronize()
        return model[0].detach(), inner.state[model[0]]

    return run(SIZE, program)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize(
    "method",
    [
        mt.LocalSGD(every=4),
        mt.DiLoCo(every=4, delay=1),
        mt.CoCoD(every=4),
        mt.EASGD(every=4),
        mt.Gossip("ring"),
        mt.SSP(),
    ],
    ids=lambda method: type(method).__name__,
)
def test_master_weights_are_averaged_with_all_their_bits(method, dtype):
    expected, _ = train(method, torch.optim.SGD)[0]
    for weight, state in train(method, MasterSGD, dtype):
        torch.testing.assert_close(state["copy"], expected, rtol=0, atol=2 * STEPS * 2**-24)
        assert weight.equal(state["copy"].to(dtype))


def test_asynchronous_updates_reach_master_weights():
    for weight, state in train(mt.ASP(), MasterSGD, torch.bfloat16):
        assert weight.equal(state["copy"].bfloat16())
        assert 0 < 1 - state["copy"][0] < 1.01e-4 * STEPS  # each step at most the mean gradient


def test_moments_that_are_zero_like_the_weights_are_no_copies():
    weight, state = train(mt.LocalSGD(every=4), torch.optim.Adam, initial=0.0)[0]
    assert weight.all() and not state["exp_avg"].any() and not state["exp_avg_sq"].any()


class OwnAdam(torch.optim.Adam):
    """It could keep anything under torch's keys."""


@pytest.mark.parametrize("kind", [torch.optim.Adam, OwnAdam])
def test_only_the_moments_of_torchs_optimizers_are_not_compared(kind):
    with mock.patch.object(master_weights, "_rounds_to", return_value=False) as compare:
        train(mt.LocalSGD(every=2), kind, initial=100.0)
    assert compare.called == (kind is OwnAdam)


def test_a_copy_that_a_hook_adds_to_torchs_optimizer_is_averaged():
    def with_copy(params, lr):
        def copy(optimizer, *_):
            for param in optimizer.param_groups[0]["params"]:
                optimizer.state[param]["copy"] = param.detach().clone()

        optimizer = torch.optim.SGD(params, lr)
        optimizer.register_step_post_hook(copy)
        return optimizer

    for weight, state in train(mt.LocalSGD(every=4), with_copy):
        assert weight.equal(state["copy"])
