"""A network trained in dear and in one process: what the tests of dear share."""

import pytest
import torch

from mpitrain.optim.optimizer import DistributedOptimizer

BATCH = 2


class Net(torch.nn.Module):
    """Four layers; `forward` reads layer 1's weight directly and ties layer 3 to it."""

    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(6, 6) for _ in range(4))
        self.layers[3].weight = self.layers[1].weight
        self.double()

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).tanh()
        return x * self.layers[1].weight.sum()


def batch(size, step):
    generator = torch.Generator().manual_seed(step)
    return torch.randn(size * BATCH, 6, generator=generator, dtype=torch.float64)


def mine(comm, x):
    return x[comm.rank * BATCH : (comm.rank + 1) * BATCH]


alive = []  # an optimizer that is dropped waits for its parameters: these tests must not


@pytest.fixture(autouse=True)
def drop_optimizers():
    yield
    alive.clear()


def wrap(comm, model, make=None, **options):
    make = make or (lambda params: torch.optim.AdamW(params, lr=0.01))
    options.setdefault("bucket_bytes", 400)
    alive.append(DistributedOptimizer(make(model.parameters()), model, comm, "dear", **options))
    return alive[-1]


def steps(model, opt, data, count=6, loss=lambda y: y.square().mean()):
    """Train `count` steps on data(step); return the model."""
    for step in range(count):
        opt.zero_grad()
        loss(model(data(step))).backward()
        opt.step()
    return model


def pair(comm, make=None, count=6, build=Net, **options):
    """Train a model in dear and its oracle in one process; return model, opt, oracle, inner."""
    make = make or (lambda params: torch.optim.AdamW(params, lr=0.01))
    model, oracle = build(), build()
    opt = wrap(comm, model, make, **options)
    steps(model, opt, lambda step: mine(comm, batch(comm.size, step)), count)
    inner = make(oracle.parameters())
    steps(oracle, inner, lambda step: batch(comm.size, step), count)
    return model, opt, oracle, inner


def on_the_way(model):
    return sum(type(p) is not torch.nn.Parameter for p in model.parameters())


def assert_close(model, oracle, rtol=1e-10):
    for p, q in zip(model.parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(p.detach(), q.detach(), rtol=rtol, atol=1e-13)


class Lamb(torch.optim.Optimizer):
    """A user's optimizer: the norm of each tensor matters."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    state = self.state[p]
                    state["moment"] = 0.9 * state.get("moment", 0) + p.grad
                    ratio = p.norm() / (state["moment"].norm() + 1e-6)
                    p.sub_(group["lr"] * ratio * state["moment"])


class Sign(torch.optim.Optimizer):
    """A user's optimizer, element by element, with a counter in its group."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr, "count": 0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] += 1
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(group["lr"] / group["count"] * p.grad.sign())


def muon(params):
    params = list(params)
    return torch.optim.Muon([p for p in params if p.dim() == 2], lr=0.02)


OPTIMIZERS = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, dampening=0.1, weight_decay=0.01),
    "nesterov": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01, foreach=False),
    "foreach": lambda p: torch.optim.AdamW(p, lr=0.01, foreach=True, amsgrad=True),
    "fused": lambda p: torch.optim.AdamW(p, lr=0.01, fused=True),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.1),
    "adafactor": lambda p: torch.optim.Adafactor(p, lr=0.01),
    "muon": muon,
    "lamb": Lamb,
    "sign": Sign,
}
