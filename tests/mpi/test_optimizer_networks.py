"""Training as in one process: layers used unevenly, sparse gradients, two models at once."""

import pytest
import torch
from training import BATCH, MLP, SCHEDULES, STEPS, adamw, assert_close, batch, loss_of, part, sgd

from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.mpi


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_parameters_that_nobody_uses_are_left_alone_and_those_of_one_rank_are_not(comm, schedule):
    """Layer 0 is used by all, 1 by rank 0 only, 2 by nobody: weight decay must not touch it."""

    def build():
        torch.manual_seed(0)
        return torch.nn.ModuleList(torch.nn.Linear(5, 3, dtype=torch.float64) for _ in range(3))

    def output(model, x, first_rank):
        return model[0](x) + (model[1](x) if first_rank else 0)

    model, oracle = build(), build()
    opt = DistributedOptimizer(
        sgd(model.parameters()), model, comm, schedule=schedule, bucket_bytes=1
    )
    inner = sgd(oracle.parameters())
    for step in range(STEPS):
        x, y = batch(comm.size, step)
        mine = part(comm, (x, y))
        opt.zero_grad()
        (output(model, mine[0], comm.rank == 0) - mine[1]).square().mean().backward()
        opt.step()
        inner.zero_grad()
        first = (output(oracle, x[:BATCH], True) - y[:BATCH]).square().sum()
        rest = (output(oracle, x[BATCH:], False) - y[BATCH:]).square().sum()
        ((first + rest) / y.numel()).backward()
        inner.step()
    assert model[2].weight.grad is None
    assert_close(model, oracle)
    assert torch.equal(model[2].weight, build()[2].weight)


@pytest.mark.few(2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_rank_whose_backward_touches_nothing_takes_part_in_step(comm, schedule):
    model, oracle = MLP(), MLP()
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm, schedule=schedule)
    inner = sgd(oracle.parameters())
    for step in range(STEPS):
        idle = step % comm.size
        opt.zero_grad()
        inner.zero_grad()
        x, y = batch(comm.size, step)
        if comm.rank != idle or comm.size == 1:
            loss_of(model, *part(comm, (x, y))).backward()
        opt.step()
        for rank in range(comm.size):
            if rank != idle or comm.size == 1:
                rows = slice(rank * BATCH, (rank + 1) * BATCH)
                (loss_of(oracle, x[rows], y[rows]) / comm.size).backward()
        inner.step()
    assert_close(model, oracle)


@pytest.mark.odd_ranks
@pytest.mark.many_ranks
@pytest.mark.few(2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_verbs_inside_backward_and_buckets_ready_in_another_order_on_each_rank(comm, schedule):
    """Each rank's branches end in another order, and between them it calls a verb of its own."""
    seen = []

    class Talk(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            seen.append(comm.all_reduce(torch.ones(3)).tolist())
            return grad

    def build():
        torch.manual_seed(0)
        return torch.nn.ModuleList(torch.nn.Linear(5, 3, dtype=torch.float64) for _ in range(6))

    def output(model, x, rank, talk):
        """A chain of sums: autograd reaches the branches in the order of `branches`."""
        branches = list(model) if rank % 2 == 0 else list(model)[::-1]
        total = 0
        for branch in branches:
            total = talk(total + branch(x).tanh())
        return total

    model, oracle = build(), build()
    opt = DistributedOptimizer(
        sgd(model.parameters()), model, comm, schedule=schedule, bucket_bytes=1
    )
    inner = sgd(oracle.parameters())
    for step in range(STEPS):
        x, y = batch(comm.size, step)
        mx, my = part(comm, (x, y))
        opt.zero_grad()
        (output(model, mx, comm.rank, Talk.apply) - my).square().mean().backward()
        opt.step()
        inner.zero_grad()
        (output(oracle, x, 0, torch.clone) - y).square().mean().backward()
        inner.step()
    assert_close(model, oracle)
    assert seen == [[comm.size] * 3] * (6 * STEPS)


SPARSE = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.1),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.1),
    "sparse adam": lambda p: torch.optim.SparseAdam([next(iter(p))], lr=0.1),
}


@pytest.mark.few(5)
@pytest.mark.filterwarnings("ignore:.*schedule=")
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("name", SPARSE)
def test_an_embedding_with_sparse_gradients_trains_as_in_one_process(comm, name, schedule):
    class Bag(torch.nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.table = torch.nn.Embedding(11, 4, sparse=True)
            self.out = torch.nn.Linear(4, 2)
            self.double()

        def forward(self, words):
            return self.out(self.table(words).mean(1))

    def make(net):
        return SPARSE[name](net.parameters())

    model, oracle = Bag(), Bag()
    opt, inner = DistributedOptimizer(make(model), model, comm, schedule), make(oracle)
    for step in range(6):
        generator = torch.Generator().manual_seed(step)
        words = torch.randint(0, 11, (comm.size * BATCH, 5), generator=generator)
        mine = words[comm.rank * BATCH : (comm.rank + 1) * BATCH]
        for net, optimizer, own in ((model, opt, mine), (oracle, inner, words)):
            optimizer.zero_grad()
            net(own).square().mean().backward()
            if name == "sgd":
                clip_all(net, optimizer)
            optimizer.step()
    assert_close(model, oracle)
    if comm.size > 1 and schedule == "dear":
        assert_equal_states(opt.full_state_dict(), inner.state_dict())


def clip_all(model, opt):
    """Clip as torch would if it took sparse gradients: it takes their values."""
    if isinstance(opt, DistributedOptimizer) and opt.comm.size > 1 and opt.sharded:
        opt.clip_grad_norm_(0.05)
        return
    values = [
        p.grad.coalesce().values() if p.grad.is_sparse else p.grad for p in model.parameters()
    ]
    norm = torch.stack([v.norm() for v in values]).norm()
    for p in model.parameters():
        p.grad = p.grad * min(1.0, float(0.05 / (norm + 1e-6)))


def assert_equal_states(found, expected):
    assert found["state"].keys() == expected["state"].keys()
    for index, state in expected["state"].items():
        for key, value in state.items():
            torch.testing.assert_close(found["state"][index][key], value, rtol=1e-9, atol=1e-12)


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_two_optimizers_on_two_models_in_one_backward(comm, schedule):
    def build(seed):
        return MLP(seed), torch.nn.Linear(3, 3, dtype=torch.float64)

    (a, b), (c, d) = build(comm.rank), build(0)
    opts = [
        DistributedOptimizer(sgd(a.parameters()), a, comm, schedule, bucket_bytes=500),
        DistributedOptimizer(adamw(b.parameters()), b, comm, schedule, bucket_bytes=1),
    ]
    inners = [sgd(c.parameters()), adamw(d.parameters())]
    for step in range(STEPS):
        x, y = batch(comm.size, step)
        mx, my = part(comm, (x, y))
        for first, second, optimizers, data in ((a, b, opts, (mx, my)), (c, d, inners, (x, y))):
            for opt in optimizers:
                opt.zero_grad()
            loss_of(lambda x, f=first, s=second: s(f(x)), *data).backward()
            for opt in optimizers:
                opt.step()
    assert_close(a, c)
    assert_close(b, d)
