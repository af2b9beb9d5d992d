"""Uneven inputs: ranks with fewer batches follow the others, against the batches in one process."""

import contextlib

import pytest
import torch

from mpitrain.batch_norm import SyncBatchNorm
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks, pytest.mark.odd_ranks]
SCHEDULES = ("at_end", "wait_free", "priority", "dear")
BATCH = 2


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2)
        )
        self.double()

    def forward(self, x):
        return self.layers(x).square().mean()


def lengths(size, order):
    """How many batches each rank has."""
    counts = [3 + 2 * rank for rank in range(size)]
    return {
        "rising": counts,
        "falling": counts[::-1],
        "none first": [0, *counts[1:]],
        "equal": [4] * size,
    }[order]


def data(rank, step):
    generator = torch.Generator().manual_seed(100 * rank + step)
    return torch.randn(BATCH, 4, generator=generator, dtype=torch.float64)


def make(net):
    return torch.optim.AdamW(net.parameters(), lr=0.02)


def oracle(size, counts, divide):
    """One process: in each step the mean of the losses of the ranks that have a batch."""
    net = Net()
    opt = make(net)
    schedule = torch.optim.lr_scheduler.ExponentialLR(opt, 0.9)
    for step in range(max(counts)):
        opt.zero_grad()
        active = [rank for rank in range(size) if step < counts[rank]]
        for rank in active:
            (net(data(rank, step)) / (size if divide == "world" else len(active))).backward()
        opt.step()
        schedule.step()
    return net


@pytest.mark.few(7)
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("divide", ["active", "world"])
@pytest.mark.parametrize("order", ["rising", "falling", "none first", "equal"])
def test_ranks_with_other_numbers_of_batches_train_as_one_process(comm, schedule, divide, order):
    counts = lengths(comm.size, order)
    net = Net()
    opt = DistributedOptimizer(make(net), net, comm, schedule, bucket_bytes=100)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(opt, 0.9)
    opt.register_state(scheduler)
    with opt.join(divide=divide):
        for step in range(counts[comm.rank]):
            opt.zero_grad()
            net(data(comm.rank, step)).backward()
            opt.step()
            scheduler.step()
    expected = oracle(comm.size, counts, divide)
    mine = [p.detach().clone() for p in net.parameters()]
    for p, q in zip(mine, expected.parameters(), strict=True):
        torch.testing.assert_close(p, q.detach(), rtol=1e-10, atol=1e-13)
    for theirs in comm.all_gather_object(mine):
        assert all(torch.equal(p, q) for p, q in zip(mine, theirs, strict=True))


@pytest.mark.few(3)
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_scaler_that_skips_two_backwards_clipping_and_sync_batch_norm_are_followed(
    comm, schedule
):
    """More cases, on threaded ranks: tests/pure/optim/test_joining_followers.py."""

    def build():
        torch.manual_seed(0)
        return torch.nn.Sequential(
            torch.nn.Linear(4, 6, bias=False),
            torch.nn.BatchNorm1d(6),
            torch.nn.Tanh(),
            torch.nn.Linear(6, 2),
        ).double()

    def one_step(net, opt, scaler, step, batch, clip):
        opt.zero_grad()
        for number in (step, step + 50):
            loss = scaler.scale(net(batch(number)).square().mean())
            (loss * float("inf") if step in (1, 4) else loss).backward()
        scaler.unscale_(opt)
        clip()
        scaler.step(opt)
        scaler.update()

    counts = lengths(comm.size, "falling")
    net, twin = SyncBatchNorm.convert(build(), comm), build()
    opt, inner = DistributedOptimizer(make(net), net, comm, schedule, bucket_bytes=100), make(twin)
    scalers = [torch.amp.GradScaler("cpu", 256.0, growth_interval=2) for _ in range(2)]
    opt.register_state(scalers[0])
    with opt.join():
        for step in range(counts[comm.rank]):
            one_step(
                net,
                opt,
                scalers[0],
                step,
                lambda n: data(comm.rank, n),
                lambda: opt.clip_grad_norm_(0.1),
            )
    for step in range(max(counts)):
        active = [rank for rank in range(comm.size) if step < counts[rank]]
        one_step(
            twin,
            inner,
            scalers[1],
            step,
            lambda n, active=active: torch.cat([data(rank, n) for rank in active]),
            lambda: torch.nn.utils.clip_grad_norm_(twin.parameters(), 0.1),
        )
    opt.synchronize()
    for left, right in zip(net.state_dict().values(), twin.state_dict().values(), strict=True):
        torch.testing.assert_close(left, right, rtol=1e-9, atol=1e-12)


def test_after_an_uneven_epoch_schedulers_and_scalers_go_on_together(comm):
    class Run:
        def __init__(self, wrapped):
            self.net = Net()
            self.opt = make(self.net)
            if wrapped:
                self.opt = DistributedOptimizer(self.opt, self.net, comm)
            self.scaler = torch.amp.GradScaler("cpu", 256.0, growth_interval=4)
            self.rates = [
                torch.optim.lr_scheduler.LambdaLR(self.opt, lambda step: 1 / (1 + step)),
                torch.optim.lr_scheduler.ExponentialLR(self.opt, 0.9),
            ]

        def step(self, losses):
            self.opt.zero_grad()
            self.scaler.scale(sum(losses) / len(losses)).backward()
            self.scaler.step(self.opt)
            self.scaler.update()
            for rate in self.rates:
                rate.step()

    mine = Run(True)
    mine.opt.register_state(*mine.rates, mine.scaler)
    epochs = [lengths(comm.size, order) for order in ("rising", "falling", "equal")]
    for counts in epochs:
        with mine.opt.join():
            for step in range(counts[comm.rank]):
                mine.step([mine.net(data(comm.rank, step))])
    one = Run(False)
    for counts in epochs:
        for step in range(max(counts)):
            one.step(
                [one.net(data(rank, step)) for rank in range(comm.size) if step < counts[rank]]
            )
    assert mine.scaler.get_scale() == one.scaler.get_scale()
    for p, q in zip(mine.net.parameters(), one.net.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=1e-10, atol=1e-13)


@pytest.mark.mpi(min_size=2)
def test_nothing_more_is_sent_while_nobody_has_left(comm):
    def calls(context):
        net = Net()
        opt = DistributedOptimizer(make(net), net, comm)
        lane = opt.gradients.lane.lane
        with context(opt):
            before = lane.place
            for step in range(3):
                opt.zero_grad()
                net(data(comm.rank, step)).backward()
                opt.step()
            return lane.place - before

    assert calls(lambda opt: opt.join()) == calls(lambda opt: contextlib.nullcontext())


@pytest.mark.mpi(min_size=2)
def test_an_error_in_the_body_is_not_followed(comm):
    net = Net()
    opt = DistributedOptimizer(make(net), net, comm)
    with pytest.raises(ZeroDivisionError), opt.join():
        raise ZeroDivisionError
    opt.zero_grad()
    net(data(comm.rank, 0)).backward()
    opt.step()


def test_an_unknown_divisor_is_refused(comm):
    net = Net()
    opt = DistributedOptimizer(make(net), net, comm)
    with pytest.raises(UsageError, match="divide='all'"), opt.join(divide="all"):
        pass
