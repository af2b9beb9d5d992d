"""synchronize() reduces what any rank has left to reduce; between step() and a backward nothing."""

import pytest
import torch
from hooked import Net, data, grads, mean_of, plain

from mpitrain.comm.threaded import run
from mpitrain.optim.optimizer import DistributedOptimizer

MODES = {
    "at_end": {"schedule": "at_end"},
    "wait_free": {"schedule": "wait_free"},
    "priority": {"schedule": "priority"},
    "dear": {"schedule": "dear"},
    "dear whole": {"schedule": "dear", "shard_state": False},
}
every_mode = pytest.mark.parametrize("mode", MODES)


def stepped(comm, mode):
    """Return a network and its optimizer after two steps, the first of which learns the layout."""
    net = Net()
    opt = DistributedOptimizer(
        torch.optim.SGD(net.parameters(), lr=1e-6), net, comm, bucket_bytes=400, **MODES[mode]
    )
    for step in range(2):
        plain(net, comm.rank, step)
        opt.step()
    return net, opt


@pytest.mark.long
@every_mode
def test_between_step_and_the_next_backward_64_bytes_are_sent_and_no_gradient(mode):
    def program(comm):
        net, opt = stepped(comm, mode)
        sent = []
        for clear in (
            lambda: None,
            opt.zero_grad,
            lambda: opt.zero_grad(set_to_none=False),
            net.zero_grad,
        ):
            clear()
            comm.sent.clear()
            opt.synchronize(gradients=False)
            sent += comm.sent
            plain(net, comm.rank, 2)
            opt.step()
        return sent

    assert run(2, program, lazy=True) == [[("control word", 64)] * 4] * 2


def accumulate(net, opt, rank):
    with opt.no_sync():
        plain(net, rank, 5)


def make_them_by_hand(net, opt, rank):
    made = torch.autograd.grad(net(data(rank, 5)).square().sum(), list(net.parameters()))
    for p, grad in zip(net.parameters(), made, strict=True):
        p.grad = grad


def write_in_place(net, opt, rank):
    opt.zero_grad(set_to_none=False)
    made = torch.autograd.grad(net(data(rank, 5)).square().sum(), list(net.parameters()))
    for p, grad in zip(net.parameters(), made, strict=True):
        if p.grad is None:
            p.grad = grad
        else:
            p.grad.add_(grad)


# what makes gradients after step(), and on which of three ranks
LEFT = [
    (lambda net, opt, rank: plain(net, rank, 5), {0, 2}),
    (accumulate, {0, 1, 2}),
    (accumulate, {1}),
    (make_them_by_hand, {0, 1, 2}),
    (write_in_place, {0, 1, 2}),
]


@pytest.mark.long
@every_mode
def test_what_any_rank_has_left_to_reduce_is_reduced_on_all(mode):
    def program(comm):
        net, opt = stepped(comm, mode)
        seen = []
        for clear in (net.zero_grad, opt.zero_grad):
            for make, ranks in LEFT:
                clear()
                weights = {name: value.clone() for name, value in net.state_dict().items()}
                if comm.rank in ranks:
                    make(net, opt, comm.rank)
                opt.synchronize()
                seen.append((weights, ranks, grads(net)))
                opt.step()
        return seen

    def alone(weights, rank):
        net = Net()
        net.load_state_dict(weights)
        plain(net, rank, 5)
        return grads(net)

    for seen in run(3, program, lazy=True):
        for number, (weights, ranks, found) in enumerate(seen):
            expected = mean_of(
                [
                    alone(weights, rank) if rank in ranks else [None] * len(found)
                    for rank in range(3)
                ]
            )
            torch.testing.assert_close(
                found,
                expected,
                rtol=1e-9,
                atol=1e-9,
                msg=lambda text, number=number: f"case {number}: {text}",
            )


class Breaks(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        raise ArithmeticError("on purpose")


@every_mode
def test_a_backward_broken_off_is_completed_where_it_had_and_had_not_begun(mode):
    def program(comm):
        net, opt = stepped(comm, mode)
        net.zero_grad()
        x = net.b(net.a(data(comm.rank)))
        with pytest.raises(ArithmeticError):
            (net.c(Breaks.apply(x)) if comm.rank else Breaks.apply(net.c(x))).sum().backward()
        opt.synchronize()
        opt.zero_grad()
        weights = {name: value.clone() for name, value in net.state_dict().items()}
        plain(net, comm.rank, 5)
        opt.synchronize()
        return weights, grads(net)

    def alone(weights, rank):
        net = Net()
        net.load_state_dict(weights)
        plain(net, rank, 5)
        return grads(net)

    for weights, found in run(2, program, lazy=True):
        torch.testing.assert_close(
            found, mean_of([alone(weights, rank) for rank in range(2)]), rtol=1e-9, atol=1e-9
        )


def test_a_rank_without_gradients_joins_the_passes_of_two_optimizers_that_interleave():
    def program(comm):
        (one, first), (two, second) = stepped(comm, "wait_free"), stepped(comm, "wait_free")
        seen = []
        for _ in range(2):
            one.zero_grad()
            two.zero_grad()
            if comm.rank == 0:
                plain(one, 0, 5)
                plain(two, 0, 6)
            first.step()
            second.synchronize()
            seen.append(grads(two))
            second.step()
        return seen

    for left, right in zip(*run(2, program), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(left, right, strict=True))
