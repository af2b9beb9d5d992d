"""Buffers beside several backwards: no graph loses what it needs, and ranks end with rank 0's.

The oracle for gradients is the mean of what each rank's own copy of the model computes.
"""

import pytest
import torch

from mpitrain.comm.threaded import run
from mpitrain.optim.optimizer import DistributedOptimizer

SIZE = 3


class Norm(torch.nn.Module):
    """Batch norm, as models have it."""

    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(4, dtype=torch.float64)

    def forward(self, x):
        return self.norm(x)


class Scale(torch.nn.Module):
    """Divides by a mean that it changes first, so that backward needs what is no rank 0's."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.ones(4, dtype=torch.float64))

    def forward(self, x):
        self.mean.data = 0.5 * self.mean + x.detach().abs().mean(0)
        return x / self.mean


class Tables(torch.nn.Module):
    """Buffers that nobody changes: a table, one repeated by `expand`, windows that overlap."""

    def __init__(self):
        super().__init__()
        table = torch.arange(1, 7, dtype=torch.float64)
        self.register_buffer("table", table[:4].clone())
        self.register_buffer("repeated", table[:1].clone().expand(4))
        self.register_buffer("windows", table.clone().unfold(0, 4, 1))

    def forward(self, x):
        return x * self.table * self.repeated + x @ self.windows.t().square()[:, :1]


class Net(torch.nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.first = torch.nn.Linear(5, 4, dtype=torch.float64)
        self.kind = kind()
        self.last = torch.nn.Linear(4, 2, dtype=torch.float64)

    def forward(self, x):
        return self.last(self.kind(self.first(x)).tanh())


def data(rank, number):
    return torch.randn(
        3, 5, generator=torch.Generator().manual_seed(10 * number + rank), dtype=torch.float64
    )


def two_calls(net, rank):
    one, two = net(data(rank, 0)).square().mean(), net(data(rank, 1)).sum()
    one.backward()
    two.backward()


def one_call(net, rank):
    found = net(data(rank, 0))
    found.square().mean().backward(retain_graph=True)
    found.sum().backward()


@pytest.mark.parametrize("kind", [Norm, Scale, Tables])
@pytest.mark.parametrize("backwards", [two_calls, one_call])
@pytest.mark.parametrize("mode", ["broadcast", "mean"])
def test_each_backward_finds_the_buffers_of_its_forward(kind, backwards, mode):
    nets, alone = [[Net(kind) for _ in range(SIZE)] for _ in range(2)]

    def program(comm):
        net = nets[comm.rank]
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, comm, buffers=mode)
        backwards(net, comm.rank)
        grads = [p.grad.clone() for p in net.parameters()]
        opt.step()
        return grads, [b.clone() for b in net.buffers()]

    for rank, net in enumerate(alone):
        backwards(net, rank)
    means = [
        sum(p.grad for p in ps) / SIZE for ps in zip(*(n.parameters() for n in alone), strict=True)
    ]
    for grads, buffers in run(SIZE, program):
        for mine, mean in zip(grads, means, strict=True):
            torch.testing.assert_close(mine, mean, rtol=1e-10, atol=1e-12)
        for mine, *theirs in zip(buffers, *(n.buffers() for n in alone), strict=True):
            mean = sum(theirs) / SIZE if mode == "mean" else theirs[0]
            torch.testing.assert_close(mine, mean.to(mine), rtol=1e-10, atol=1e-12)


def test_what_a_program_makes_of_a_buffer_before_the_step_stays():
    def program(comm):
        net = Net(Scale)
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, comm)
        found = net(data(comm.rank, 0))
        found.sum().backward(retain_graph=True)
        net.kind.mean.fill_(7)
        opt.step()
        return net.kind.mean.tolist()

    assert run(SIZE, program) == [[7.0] * 4] * SIZE


def test_a_buffer_may_be_replaced_by_a_number():
    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(1)])
        net.register_buffer("factor", torch.ones(1))
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 1.0), net, comm)
        del net.factor
        net.factor = 1.0 + comm.rank
        (net[0] * net.factor).backward()
        opt.step()
        return net[0].item()

    assert run(2, program) == [-1.5, -1.5]
