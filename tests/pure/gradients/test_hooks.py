"""The hooks, on ranks that are threads: what p.grad is after every kind of backward.

Checkpointed, frozen, broken off and sparse: see test_unusual.
"""

import pytest
import torch
from hooked import SCHEDULES, Net, data, grads, local, mean_of, plain, same, wrap

from mpitrain.comm.threaded import run


def twice(net, rank, step):
    plain(net, rank, step)
    plain(net, rank, step + 50)


def skipping(net, rank, step):
    """Rank 0 never uses layer b; in odd steps nobody does."""
    net(data(rank, step), skip_b=rank == 0 or step % 2 == 1).square().sum().backward()


def alternating(net, rank, step):
    """A rank uses layer b in steps that differ between the ranks: it comes unexpectedly."""
    net(data(rank, step), skip_b=(rank + step) % 2 == 1).square().sum().backward()


def nothing_on_rank_1(net, rank, step):
    if rank != 1:
        plain(net, rank, step)


def graph_kept(net, rank, step):
    net(data(rank, step)).square().sum().backward(create_graph=True)


def one_by_one(net, rank, step):
    """Layers get ready in another order on every rank, through separate leaves of one sum."""
    losses = [p.sum() * (rank + step + i) for i, p in enumerate(net.parameters())]
    if rank % 2:
        losses.reverse()
    sum(losses).backward()


BACKWARDS = (plain, twice, skipping, alternating, nothing_on_rank_1, graph_kept, one_by_one)


@pytest.mark.few(3)
@pytest.mark.filterwarnings("ignore:Using backward", "ignore:backward.create_graph")
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("backward", BACKWARDS)
def test_the_gradient_after_backward_is_the_mean_over_ranks(backward, schedule):
    def program(comm):
        net = Net()
        opt = wrap(net, comm, schedule=schedule)
        seen = []
        for step in range(5):
            backward(net, comm.rank, step)
            opt.synchronize()
            seen.append(grads(net))
            opt.zero_grad()
            assert all(p.grad is None for p in net.parameters())
        return seen

    size = 4  # a power of two: the means are exact
    ranks = run(size, program)
    for step in range(5):
        expected = mean_of([local(rank, backward, step) for rank in range(size)])
        for rank in range(size):
            assert same(ranks[rank][step], expected), (step, rank)


def test_backward_alone_leaves_the_mean_without_any_call_to_the_optimizer():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        seen = []
        for step in range(3):
            plain(net, comm.rank, step)
            seen.append(grads(net))
            opt.zero_grad()
        return seen

    ranks = run(2, program)
    for step in range(3):
        assert same(ranks[1][step], mean_of([local(rank, plain, step) for rank in range(2)]))


def test_wait_free_starts_buckets_before_backward_ends_and_at_end_does_not():
    def program(comm):
        early = {}
        for schedule in SCHEDULES:
            net = Net()
            opt = wrap(net, comm, schedule=schedule, bucket_bytes=1)
            for step in range(2):
                plain(net, comm.rank, step)
            early[schedule] = opt.gradients.early
        return early

    assert run(2, program) == [{"at_end": 0, "wait_free": 5}] * 2  # six parameters, six buckets


@pytest.mark.parametrize("clear", ["zeros", "user", "new tensor"])
def test_gradients_that_the_user_replaced_are_found(clear):
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        seen = []
        for step in range(3):
            plain(net, comm.rank, step)
            seen.append(grads(net))
            for p in net.parameters():
                p.grad = None if clear == "user" else torch.zeros_like(p)
            if clear == "zeros":
                opt.zero_grad(set_to_none=False)
        return seen

    ranks = run(2, program)
    for step in range(3):
        assert same(ranks[0][step], mean_of([local(rank, plain, step) for rank in range(2)]))


@pytest.mark.filterwarnings("ignore:Using backward")
def test_a_graph_of_gradients_that_is_lost_is_told():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        graph_kept(net, comm.rank, 0)
        opt.zero_grad()

    with pytest.warns(UserWarning, match=r"has no graph.*torch.autograd.grad\(loss"):
        run(2, program)


def test_no_sync_accumulates_without_communicating():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        seen = []
        for step in range(3):
            with opt.no_sync():
                plain(net, comm.rank, step)
                before = list(opt.gradients.lane.log)
                plain(net, comm.rank, step + 10)
                assert opt.gradients.lane.log == before
            plain(net, comm.rank, step + 20)
            seen.append(grads(net))
            opt.step()
            opt.zero_grad()
        return seen, len([w for w in opt.gradients.lane.log if w == "bucket 0"])

    def three(net, rank, step):
        for part in (0, 10, 20):
            plain(net, rank, step + part)

    def frozen_at(step):
        """Each step of the oracle starts from the weights the run had: replay the run."""
        net = Net()
        sgd = torch.optim.SGD(net.parameters(), lr=0.5)
        for s in range(step + 1):
            parts = []
            for rank in range(2):
                sgd.zero_grad()
                three(net, rank, s)
                parts.append(grads(net))
            expected = mean_of(parts)
            for p, grad in zip(net.parameters(), expected, strict=True):
                p.grad = grad.clone()
            sgd.step()
        return expected

    for seen, passes in run(2, program):
        assert passes == 3
        for step in range(3):
            for got, expected in zip(seen[step], frozen_at(step), strict=True):
                torch.testing.assert_close(got, expected, rtol=1e-12, atol=0)


def test_step_reduces_what_only_no_sync_backwards_have_left():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        with opt.no_sync():
            plain(net, comm.rank, 0)
        opt.synchronize()
        return grads(net)

    assert same(run(2, program)[1], mean_of([local(rank, plain) for rank in range(2)]))


def test_step_reduces_what_no_sync_backwards_have_added_to_a_mean():
    def program(comm):
        net = Net()
        opt = wrap(net, comm)
        plain(net, comm.rank, 0)
        with opt.no_sync():
            plain(net, comm.rank, 50)
        opt.synchronize()
        return grads(net)

    first, second = run(2, program)
    assert same(first, second)
    assert same(first, mean_of([local(rank, twice) for rank in range(2)]))
