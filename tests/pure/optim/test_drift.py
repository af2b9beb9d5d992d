"""Models that part are told, whatever has parted them; those that do not are let be."""

import pytest
import torch

from mpitrain.comm.threaded import run
from mpitrain.optim import consistency
from mpitrain.optim.optimizer import DistributedOptimizer

SIZE = 3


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
def test_models_that_part_are_told_once_and_named(monkeypatch, change, options, parts):
    said = []
    monkeypatch.setattr(consistency, "warn", lambda text, category: said.append(text))
    torch.manual_seed(0)
    nets = [Net(**options) for _ in range(SIZE)]

    def program(comm):
        net = nets[comm.rank]
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.01), net, comm)
        for step in range(64):
            opt.zero_grad()
            net(torch.tensor([comm.rank, 3 + step % 3])).backward()
            change(net, comm.rank, step)
            opt.step()

    run(SIZE, program)
    assert len(said) == 2 * parts  # on rank 0 and on the first other
    assert all("the ranks have different models: a weight of '" in text for text in said)


@pytest.mark.long
def test_each_block_of_a_large_parameter_is_compared_also_with_a_deferred_update(monkeypatch):
    said = []
    monkeypatch.setattr(consistency, "warn", lambda text, category: said.append(text))
    monkeypatch.setattr(consistency, "SAMPLE_ELEMENTS", 2048)

    def program(comm):
        net = torch.nn.Linear(64, 64)
        sgd = torch.optim.SGD(net.parameters(), 0.0)
        opt = DistributedOptimizer(sgd, net, comm, schedule="priority")
        net.weight.data[40, 7] += comm.rank
        for _ in range(34):
            opt.zero_grad()
            net(torch.full((64,), 1.0 + comm.rank)).sum().backward()
            opt.step()
        opt.close()

    run(2, program)
    assert len(said) == 2
