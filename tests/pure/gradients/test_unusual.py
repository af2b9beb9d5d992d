"""The hooks in unusual backwards: checkpointed, unfrozen, broken off, sparse; and their memory."""

import gc
import weakref

import pytest
import torch
from hooked import Net, data, grads, local, mean_of, plain, same, wrap
from patience import until
from torch.utils.checkpoint import checkpoint

from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer


def checkpointed_layers(net, rank, step):
    """Layer b fires twice in one backward, each time in an inner backward of its own."""
    x = checkpoint(net.a, data(rank, step).requires_grad_(), use_reentrant=True)
    for _ in range(2):
        x = checkpoint(net.b, x, use_reentrant=True)
    net.c(x).square().sum().backward()


def checkpointed_whole(net, rank, step):
    checkpoint(net, data(rank, step).requires_grad_(), use_reentrant=True).square().sum().backward()


def checkpointed_inside(net, rank, step):
    forward = net.b.forward
    net.b.forward = lambda x: checkpoint(forward, x, use_reentrant=True)
    checkpointed_a = net.a.forward
    net.a.forward = lambda x: checkpoint(checkpointed_a, x.requires_grad_(), use_reentrant=True)
    plain(net, rank, step)
    net.a.forward, net.b.forward = checkpointed_a, forward


def dropped_layers(net, rank, step):
    """Layers are skipped on some ranks; nothing says that `c` ends, beside whose `a` is plain."""
    x = data(rank, step).requires_grad_()
    y = net.a(x)
    if (rank + step) % 2:
        y = y + checkpoint(net.b, y, use_reentrant=True)
    if (rank + step) % 3:
        y = y * checkpoint(net.b, y, use_reentrant=True)
    (checkpoint(net.c, y, use_reentrant=True).square().sum() + net.a(x).sum()).backward()


@pytest.mark.parametrize(
    ("backward", "passes"),
    [
        (checkpointed_layers, 1),
        (checkpointed_inside, 1),
        (checkpointed_whole, 1),
        (dropped_layers, 1),
    ],
)
def test_reentrant_checkpointing_and_a_shared_module_give_the_mean(backward, passes):
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        seen = []
        for step in range(4):
            backward(net, comm.rank, step)
            seen.append(grads(net))
            opt.zero_grad()
        return seen, opt.gradients.lane.log.count("bucket 0") / 4

    for seen, counted in run(4, program):
        assert counted == passes
        for step in range(4):
            assert same(seen[step], mean_of([local(rank, backward, step) for rank in range(4)]))


def test_a_parameter_unfrozen_later_is_reduced_and_joins_the_arena():
    def program(comm):
        net = Net()
        net.b.requires_grad_(False)
        opt = wrap(net, comm)
        seen, laid = [], []
        for step in range(4):
            if step == 2:
                net.b.requires_grad_(True)
            plain(net, comm.rank, step)
            seen.append(grads(net))
            laid.append(len(opt.gradients.arena.slots))
            opt.zero_grad()
        return seen, laid

    def oracle(rank, step):
        net = Net()
        net.b.requires_grad_(step >= 2)
        plain(net, rank, step)
        return grads(net)

    for seen, laid in run(2, program):
        assert laid == [4, 4, 6, 6]
        for step in range(4):
            assert same(seen[step], mean_of([oracle(rank, step) for rank in range(2)]))


def test_a_backward_that_broke_off_everywhere_does_not_spoil_the_next():
    class Breaks(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            raise ArithmeticError("on purpose")

    def program(comm):
        net = Net()
        opt = wrap(net, comm, bucket_bytes=1)
        plain(net, comm.rank, 0)
        opt.zero_grad()
        with pytest.raises(ArithmeticError, match="on purpose"):
            net.c(Breaks.apply(net.b(net.a(data(comm.rank))))).sum().backward()
        opt.zero_grad()
        plain(net, comm.rank, 1)
        return grads(net)

    assert same(run(2, program)[0], mean_of([local(rank, plain, 1) for rank in range(2)]))


class Words(torch.nn.Module):
    """A sparse embedding, one whose table is read densely too, and a dense layer."""

    def __init__(self):
        super().__init__()
        self.words = torch.nn.Embedding(7, 3, sparse=True, dtype=torch.float64)
        self.tied = torch.nn.Embedding(5, 3, sparse=True, dtype=torch.float64)
        self.out = torch.nn.Linear(3, 2, dtype=torch.float64)
        generator = torch.Generator().manual_seed(5)
        for p in self.parameters():
            p.data = torch.randint(-3, 4, p.shape, generator=generator, dtype=torch.float64)

    def forward(self, rank, step):
        indices = torch.tensor([rank, rank, 3, step, (rank * step) % 7])
        x = self.words(indices) if (rank + step) % 3 else torch.ones(5, 3, dtype=torch.float64)
        x = (x + self.tied(indices % 5)) @ self.tied.weight.t()
        return self.out(x[:, :3]).square().sum()


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["at_end", "wait_free", "priority", "dear"])
def test_sparse_gradients_are_the_mean_of_all_ranks_rows(schedule):
    def program(comm):
        net = Words()
        opt = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.0), net, comm, schedule)
        seen = []
        for step in range(4):
            net(comm.rank, step).backward()
            opt.synchronize()
            seen.append(
                [None if p.grad is None else p.grad.to_dense().clone() for p in net.parameters()]
            )
            assert net.words.weight.grad.is_sparse and not net.tied.weight.grad.is_sparse
            opt.step()
            opt.zero_grad()
        return seen

    def local_grads(rank, step):
        net = Words()
        net(rank, step).backward()
        return [None if p.grad is None else p.grad.to_dense() for p in net.parameters()]

    for seen in run(4, program):
        for step in range(4):
            assert same(seen[step], mean_of([local_grads(rank, step) for rank in range(4)]))


def test_a_second_wrapper_on_one_parameter_closes_the_first_and_a_dead_one_lets_go():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        scheduler = torch.optim.lr_scheduler.StepLR(opt, 1)  # holds opt in a cycle
        first, opt = opt, wrap(net, comm)
        with pytest.raises(UsageError, match="closed, by close.. or by a newer one"):
            first.step()
        scheduler = torch.optim.lr_scheduler.StepLR(opt, 1)
        dead = weakref.ref(opt)
        del opt, scheduler

        def gone():  # while another rank collects, or looks through all objects, it stays
            gc.collect()
            return dead() is None

        until(gone)
        assert not any(param._post_accumulate_grad_hooks for param in net.parameters())
        wrap(net, comm)

    run(2, program)


def test_the_arena_takes_no_more_memory_than_the_gradients_and_their_padding():
    def program(comm):
        net = torch.nn.Sequential(*(torch.nn.Linear(100, 100) for _ in range(4)))
        opt = wrap(net, comm)
        net(torch.ones(1, 100)).sum().backward()
        return opt.gradients.arena.nbytes

    exact = 4 * (100 * 100 + 100) * 4
    assert exact <= run(2, program)[0] <= exact + 8 * 64 + 2 * 8 * 4


def test_a_model_that_returns_a_parameter_hangs_nothing_on_it():
    def program(comm):
        net = Net()
        net.forward = lambda: net.a.weight
        opt = wrap(net, comm)
        for _ in range(3):
            net().sum().backward()
            opt.step()
        return len(net.a.weight._backward_hooks or ())

    assert run(2, program) == [0, 0]
