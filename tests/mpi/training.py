"""A small network trained on n ranks and in one process: what the tests of the optimizer share."""

import torch

from mpitrain.optim.optimizer import DistributedOptimizer

STEPS, BATCH = 20, 3
SCHEDULES = ("at_end", "wait_free", "priority", "dear")


class MLP(torch.nn.Sequential):
    """A small network in float64, the same on every rank for the same seed."""

    def __init__(self, seed=0):
        torch.manual_seed(seed)
        super().__init__(
            torch.nn.Linear(5, 16),
            torch.nn.Tanh(),
            torch.nn.Linear(16, 16),
            torch.nn.Tanh(),
            torch.nn.Linear(16, 3),
        )
        self.double()


def batch(size, step, seed=1):
    """The batch of all ranks in `step`: the oracle takes it whole, rank r its r-th part."""
    generator = torch.Generator().manual_seed(1000 * seed + step)
    x = torch.randn(size * BATCH, 5, generator=generator, dtype=torch.float64)
    y = torch.randn(size * BATCH, 3, generator=generator, dtype=torch.float64)
    return x, y


def part(comm, tensors):
    return [t[comm.rank * BATCH : (comm.rank + 1) * BATCH] for t in tensors]


def loss_of(model, x, y):
    return torch.nn.functional.mse_loss(model(x), y)


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9, weight_decay=0.01)


def adamw(params):
    return torch.optim.AdamW(params, lr=0.01)


def assert_close(model, oracle):
    for (name, p), q in zip(model.named_parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=1e-10, atol=1e-13, msg=name)


def assert_equal_on_all_ranks(comm, model):
    mine = [p.detach().clone() for p in model.parameters()]
    for theirs in comm.all_gather_object(mine):
        assert all(torch.equal(a, b) for a, b in zip(mine, theirs, strict=True))


def train(comm, model, opt, one_step, size=None):
    """Run `one_step(model, opt, step, x, y)`, on this rank's part or, with `size`, on the whole."""
    for step in range(STEPS):
        data = batch(size or comm.size, step)
        one_step(model, opt, step, *(data if size else part(comm, data)))


def compare_training(comm, one_step, make=sgd, oracle_step=None, **options):
    options.setdefault("bucket_bytes", 1000)
    model, oracle = MLP(seed=comm.rank), MLP(seed=0)  # rank 0's parameters are broadcast
    opt = DistributedOptimizer(make(model.parameters()), model, comm, **options)
    train(comm, model, opt, one_step)
    train(comm, oracle, make(oracle.parameters()), oracle_step or one_step, size=comm.size)
    assert_close(model, oracle)
    assert_equal_on_all_ranks(comm, model)
    return opt


def usual(model, opt, step, x, y):
    opt.zero_grad()
    loss_of(model, x, y).backward()
    opt.step()
