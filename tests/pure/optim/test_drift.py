"""Models that part are stopped, whatever has parted them; those that do not are let be."""

from contextlib import nullcontext

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.optim import consistency
from mpitrain.optim.optimizer import DistributedOptimizer

SIZE = 3


def refusal():
    return pytest.raises(mt.errors.Disagreement, match="different models: a weight of '")


class Net(torch.nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.words = torch.nn.Embedding(6, 4, **options)
        self.out = torch.nn.Linear(4, 2)

    def forward(self, words):
        return self.out(self.words(words)).square().sum()


def noise(net, rank, step):
    generator = torch.Generator().manual_seed(9 * step + rank)
    for p in net.parameters():
        p.grad += 0.1 * torch.randn(p.shape, generator=generator)


def loaded(net, rank, step):
    if step == 20 and rank == 2:
        net.load_state_dict({name: 2 * value for name, value in net.state_dict().items()})


def rounded(net, rank, step):
    """As other processors would sum."""
    with torch.no_grad():
        net.out.weight.mul_(1 + 1e-7 * rank)


def nothing(net, rank, step):
    pass


@pytest.mark.few(4)
@pytest.mark.parametrize(
    "change, options, parts",
    [
        (noise, {}, True),
        (loaded, {}, True),
        (nothing, {"max_norm": 0.1}, True),
        (rounded, {}, False),
        (nothing, {}, False),
    ],
)
@pytest.mark.long
def test_models_that_part_are_refused_on_all_ranks(change, options, parts):
    torch.manual_seed(0)
    nets = [Net(**options) for _ in range(SIZE)]

    def program(comm):
        net = nets[comm.rank]
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.01), net, comm)
        with refusal() if parts else nullcontext():
            for step in range(64):
                opt.zero_grad()
                net(torch.tensor([comm.rank, 3 + step % 3])).backward()
                change(net, comm.rank, step)
                opt.step()

    run(SIZE, program)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("why", ["allowed", "stop"])
def test_models_that_differ_train_on_if_that_is_allowed_or_a_stop_is_near(why):
    def program(comm):
        net = Net()
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.01), net, comm)
        net.out.bias.data += comm.rank
        comm.control.stop = why == "stop" and comm.rank == 0
        for _ in range(6):
            net(torch.tensor([comm.rank])).backward()
            opt.step()
        return opt.steps

    if why == "allowed":
        mt.allow("different_models")
    assert run(SIZE, program) == [6] * SIZE


@pytest.mark.long
def test_each_block_of_a_large_parameter_is_compared_also_with_a_deferred_update(monkeypatch):
    monkeypatch.setattr(consistency, "SAMPLE_ELEMENTS", 2048)

    def program(comm):
        net = torch.nn.Linear(64, 64)
        sgd = torch.optim.SGD(net.parameters(), 0.0)
        opt = DistributedOptimizer(sgd, net, comm, schedule="priority")
        net.weight.data[40, 7] += comm.rank
        with refusal():
            for _ in range(34):
                opt.zero_grad()
                net(torch.full((64,), 1.0 + comm.rank)).sum().backward()
                opt.step()
        opt.close()

    run(2, program)
