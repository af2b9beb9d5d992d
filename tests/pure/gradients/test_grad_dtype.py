"""Gradients are accumulated and reduced in the `grad_dtype` of their parameters."""

from contextlib import nullcontext

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError


class Constant(torch.autograd.Function):
    """Gives its input a float32 gradient of `value`."""

    @staticmethod
    def forward(ctx, x, value):
        ctx.gradient = torch.full(x.shape, value)
        return torch.zeros(())

    @staticmethod
    def backward(ctx, _):
        return ctx.gradient, None


class Recorder(torch.optim.SGD):
    """Keeps the last gradient in its state."""

    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            if param.grad is not None:
                self.state[param]["last"] = param.grad.clone()


def new_model():
    return torch.nn.ParameterList(torch.zeros(40, 40, dtype=torch.bfloat16) for _ in range(3))


def backward(model, value):
    sum(Constant.apply(p, value) for p in model if p.requires_grad).backward()


@pytest.mark.parametrize(
    "dtype, first, options",
    [
        (torch.float32, 0, {"schedule": "wait_free"}),
        (None, 0, {"schedule": "at_end"}),
        (torch.float32, 2, {"schedule": "priority"}),
        (torch.float32, 0, {"schedule": "dear", "shard_state": False}),
        (torch.float32, 2, {"schedule": "dear"}),
        (torch.float32, 0, {"compressor": mt.TopK(1.0)}),
        (torch.float32, 0, {"synchronizer": mt.Stale(start=1)}),
    ],
    ids=str,
)
def test_the_optimizer_gets_a_mean_that_bfloat16_cannot_hold(dtype, first, options):
    def program(comm):
        model = new_model()
        opt = mt.DistributedOptimizer(Recorder(model.parameters()), model, comm, **options)
        for step in range(5):
            opt.zero_grad()
            for param in model[:2] if step == first else ():
                param.grad_dtype = dtype
            with opt.no_sync():
                backward(model, 1024.0)
            backward(model, 2.0 * comm.rank)
            opt.step()
        opt.close()
        return [opt.inner.state[param]["last"] for param in model]

    is_sharded = options == {"schedule": "dear"}
    with pytest.warns(UserWarning, match="grad_dtype.*falls back") if is_sharded else nullcontext():
        ranks = run(2, program)
    for found in ranks:
        assert [x.dtype for x in found] == [torch.float32, torch.float32, torch.bfloat16]
        assert [x.unique().tolist() for x in found] == [[1025], [1025], [1024]]


def test_a_parameter_that_is_unfrozen_later_has_its_type_too():
    def program(comm):
        model = new_model()
        model[0].requires_grad_(False).grad_dtype = torch.float32
        opt = mt.DistributedOptimizer(Recorder(model.parameters()), model, comm)
        backward(model, 1.0)
        opt.zero_grad()
        model[0].requires_grad_(True)
        backward(model, 1024.0 + comm.rank)
        return model[0].grad.unique().tolist()

    assert run(3, program) == [[1025]] * 3


def test_a_gradient_of_any_type_is_not_rounded_to_that_of_earlier_ones():
    def program(comm):
        model = new_model()
        opt = mt.DistributedOptimizer(Recorder(model.parameters()), model, comm)
        backward(model, 1.0)
        opt.zero_grad()
        model[0].grad_dtype = None
        backward(model, 1.0)

    with pytest.raises(UsageError, match="grad_dtype=None.*set its grad_dtype to torch.float32"):
        run(2, program)


@pytest.mark.parametrize("synchronizer", ["bsp", "majority_vote"])
def test_lion_takes_wider_gradients(synchronizer):
    def program(comm):
        model = new_model().append(torch.zeros(2, dtype=torch.bfloat16))
        for param in model:
            param.grad_dtype = torch.float32
        lion = mt.Lion(model.parameters(), lr=0.5)
        opt = mt.DistributedOptimizer(lion, model, comm, synchronizer=synchronizer)
        backward(model, 3.0)
        opt.step()
        opt.close()
        return [param.unique().item() for param in model]

    assert run(3, program) == [[-0.5] * 4] * 3
