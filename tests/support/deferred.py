"""Ranks that are threads, on which nothing arrives before it is waited for, and their oracle."""

import torch

from mpitrain.comm.threaded import run
from mpitrain.optim.optimizer import DistributedOptimizer

MODES = {
    "priority": {"schedule": "priority"},
    "dear": {"schedule": "dear"},
    "dear whole": {"schedule": "dear", "shard_state": False},
}
SIZE, BATCH, STEPS = 2, 2, 6


class Net(torch.nn.Module):
    """Four layers; the last is tied to the second, whose weight is also read directly."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(6, 6) for _ in range(4))
        self.layers[3].weight = self.layers[1].weight
        self.double()

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).tanh()
        return x * self.layers[1].weight.sum()


def batch(step):
    generator = torch.Generator().manual_seed(step)
    return torch.randn(SIZE * BATCH, 6, generator=generator, dtype=torch.float64)


def adamw(params):
    return torch.optim.AdamW(params, lr=0.01)


def usual(model, opt, step, x, scaler=None):
    opt.zero_grad()
    model(x).square().mean().backward()
    opt.step()


def trained(mode, one_step, make=adamw, build=Net, size=SIZE, finish=None, **options):
    """Return [finish(model, opt) of every rank] after STEPS steps of `one_step`."""
    options.setdefault("bucket_bytes", 400)
    models = [build() for _ in range(size)]  # not in the threads: the seed is global
    alive = []  # an optimizer that is dropped waits, and so ends the waiting of all

    def program(comm):
        model = models[comm.rank]
        opt = DistributedOptimizer(make(model.parameters()), model, comm, **MODES[mode], **options)
        alive.append(opt)
        for step in range(STEPS):
            one_step(model, opt, step, batch(step)[comm.rank * BATCH : (comm.rank + 1) * BATCH])
        return finish(model, opt) if finish else [p.detach() * 1 for p in model.parameters()]

    return run(size, program, lazy=True)


def oracle(one_step, make=adamw, build=Net, finish=None):
    model = build()
    opt = make(model.parameters())
    for step in range(STEPS):
        one_step(model, opt, step, batch(step))
    return finish(model, opt) if finish else [p.detach() for p in model.parameters()]


def check(mode, one_step, oracle_step=None, **options):
    expected = oracle(
        oracle_step or one_step,
        **{k: v for k, v in options.items() if k in ("make", "build", "finish")},
    )
    for found in trained(mode, one_step, **options):
        for left, right in zip(found, expected, strict=True):
            torch.testing.assert_close(left, right, rtol=1e-10, atol=1e-13)


def on_the_way(model):
    return sum(type(p) is not torch.nn.Parameter for p in model.parameters())
