"""A network whose gradients are small integers, and their mean over ranks: an exact oracle."""

import torch

from mpitrain.optim.optimizer import DistributedOptimizer

SCHEDULES = ("at_end", "wait_free")


class Net(torch.nn.Module):
    """Three layers in float64 with small integers, so that sums are exact; `rank` skips some."""

    def __init__(self):
        super().__init__()
        self.a = torch.nn.Linear(4, 6, dtype=torch.float64)
        self.b = torch.nn.Linear(6, 6, dtype=torch.float64)
        self.c = torch.nn.Linear(6, 2, dtype=torch.float64)
        generator = torch.Generator().manual_seed(5)
        for p in self.parameters():
            p.data = torch.randint(-3, 4, p.shape, generator=generator, dtype=torch.float64)

    def forward(self, x, skip_b=False):
        x = self.a(x)
        return self.c(x if skip_b else self.b(x))


def data(rank, step=0):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return torch.randint(-3, 4, (3, 4), generator=generator, dtype=torch.float64)


def wrap(net, comm, **options):
    options.setdefault("bucket_bytes", 400)
    sgd = torch.optim.SGD(net.parameters(), lr=0.5)
    return DistributedOptimizer(sgd, net, comm, **options)


def grads(net):
    return [None if p.grad is None else p.grad.clone() for p in net.parameters()]


def mean_of(rank_grads):
    """The oracle: the mean over ranks of local gradients, None (nobody had one) kept."""
    result = []
    for pieces in zip(*rank_grads, strict=True):
        real = [piece for piece in pieces if piece is not None]
        result.append(sum(real) / len(pieces) if real else None)
    return result


def same(left, right):
    return all(
        (a is None) == (b is None) and (a is None or torch.equal(a, b))
        for a, b in zip(left, right, strict=True)
    )


def local(rank, backward, step=0):
    net = Net()
    backward(net, rank, step)
    return grads(net)


def plain(net, rank, step):
    net(data(rank, step)).square().sum().backward()
