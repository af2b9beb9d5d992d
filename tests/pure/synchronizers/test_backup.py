"""Steps that go on without late ranks: sums by hand, ranks that are late on purpose, and twins."""

import copy
import time

import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values
from patience import until

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers import backup

pytestmark = pytest.mark.long
EXACT = 1e-12
PATIENT = 1e9  # times the time of a step: nobody is late
network(0)  # drawn before there are threads


def finish_at(last):
    def finish(step, net, opt):
        if step == last:
            opt.synchronize()

    return finish


@pytest.mark.parametrize("size", [2, 5])
def test_where_nobody_is_late_it_is_bulk_synchronous(size):
    plain, mine = (
        trained(size, 7, between=finish_at(6), synchronizer=how)[0][0]
        for how in ("bsp", mt.Backup(grace=PATIENT))
    )
    torch.testing.assert_close(mine, plain, rtol=0, atol=EXACT)


def test_a_mean_that_comes_just_before_a_rank_sleeps_is_used(monkeypatch):
    use = backup.PartialAllReduce._consume

    def use_and_stall(method):
        use(method)
        if method._submitted is not None:
            until(lambda: method._means)  # the system runs the background thread first

    monkeypatch.setattr(backup.PartialAllReduce, "_consume", use_and_stall)
    first, second = trained(2, 3, between=finish_at(2), synchronizer=mt.Backup(grace=PATIENT))
    assert torch.equal(first[0], second[0])


def moved(moves, calls, others, **options):
    """Let rank r move its only parameter by moves[r] a step.

    The last one comes late: when the others have made so many steps.

    Returns for each rank where the model was after each of its calls of step(), and what it tells.
    """
    made = [0] * len(moves)

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=mt.Backup(grace=0.0, **options),
        )
        net.weight.data.fill_(0.0)
        seen, last = [], comm.rank == len(moves) - 1
        for call in range(calls[comm.rank]):
            net.weight.grad = torch.full((1, 1), -float(moves[comm.rank]), dtype=torch.float64)
            if call:  # the others wait, or the last rank could apply their means in its first call
                until(lambda: min(made[:-1]) == others if last else made[-1])
            opt.step()
            made[comm.rank] += 1
            seen.append((opt.steps, net.weight.item()))
        opt.synchronize()
        return seen, net.weight.item(), opt.steps, opt.traffic.late

    return run(len(moves), program)


def test_a_late_gradient_is_dropped_and_the_mean_is_over_the_others():
    *fast, slow = moved([1.0, 3.0, 50.0], [6, 6, 2], 6, late="drop")
    ends = 18 + 5 * 2  # the first step waits for all
    assert [seen[-1] for seen, *_ in fast] == [(6, ends)] * 2
    assert slow == ([(1, 18), (6, ends)], ends, 6, 1)
    assert [told for _, *told in fast] == [[ends, 6, 0]] * 2


def test_a_late_gradient_counts_in_the_next_step():
    *fast, slow = moved([1.0, 3.0, 50.0], [6, 6, 2], 6)
    ends = 18 + 5 * 2 + 50 / 2  # the others are done: it counts as one of two
    assert slow == ([(1, 18), (7, ends)], ends, 7, 1)
    assert [told for _, *told in fast] == [[ends, 7, 0]] * 2


def test_who_is_always_late_gets_no_grace_any_more(monkeypatch):
    """Else the others would wait in vain after each step that the slow rank has a part in."""
    times, made, vain = 10, [0] * 3, []
    act = backup.PartialAllReduce._serve

    def counted(method, own, total):
        acts = act(method, own, total)
        if acts and own.awaited and method._tools.comm.rank == 2:  # others can be late by chance
            vain.append(total)
        return acts

    monkeypatch.setattr(backup.PartialAllReduce, "_serve", counted)

    def program(comm):
        net = torch.nn.Linear(1, 1)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer=mt.Backup(grace=0.0)
        )
        while opt.steps < 3 * times:
            net.weight.grad = torch.ones(1, 1)
            if comm.rank == 2:
                until(lambda last=opt.steps: last == 0 or min(made[:2]) >= min(last + 3, 3 * times))
            opt.step()
            made[comm.rank] = opt.steps
        opt.synchronize()

    run(3, program)
    assert len(vain) == backup.LATE_LIMIT


def test_ranks_that_were_late_step_with_the_rates_of_the_others():
    made = [0] * 3

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.Backup(grace=0.0)
        )
        schedule = torch.optim.lr_scheduler.ExponentialLR(opt, 0.7)
        opt.register_state(schedule)
        for step in range(9 if comm.rank else 3):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            if comm.rank == 0:
                until(lambda step=step: min(made[1:]) >= 3 * step)
            opt.step()
            schedule.step()
            made[comm.rank] += 1
        opt.synchronize()
        return values(net), schedule.get_last_lr(), opt.state_dict()["state"][0]["momentum_buffer"]

    first, *others = run(3, program)
    assert all(
        torch.equal(first[0], other[0]) and torch.equal(first[2], other[2]) for other in others
    )
    assert [rate for _, rate, _ in (first, *others)] == [pytest.approx([0.3 * 0.7**9])] * 3


@pytest.mark.few(2)
@pytest.mark.parametrize("synchronizer", [mt.Backup(grace=0.0), mt.ASP(age=4)], ids=repr)
def test_loops_end_by_the_steps_of_the_common_model(synchronizer):
    def program(comm):
        net, calls = network(), 0
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for least in (70, 140):
            while opt.steps < least:
                opt.zero_grad()
                loss_of(net, batch(comm.rank, calls)).backward()
                time.sleep(0.003 * (comm.rank == 1))
                opt.step()
                calls += 1
            opt.synchronize()
        return values(net), opt.steps

    found = run(3, program)
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    # beyond 140 is what ranks have made before they know: twice what `age` lets them keep at most
    assert len({steps for _, steps in found}) == 1 and 140 <= found[0][1] <= 140 + 2 * 4


def test_a_checkpoint_goes_on_to_the_bit():
    kept = {}

    def keep(step, net, opt):
        if step == 5:
            kept[opt.comm.rank] = copy.deepcopy(saved(net, opt))
        if step == 9:
            opt.synchronize()

    options = {"synchronizer": mt.Backup(grace=PATIENT), "compressor": mt.TopK(0.05)}
    whole = trained(3, 10, between=keep, **options)
    again = trained(3, 4, first=6, state=kept[1], between=keep, **options)
    assert torch.equal(whole[0][0], again[0][0])


@pytest.mark.parametrize(
    "options, said",
    [
        ({"ranks": 0}, "at least 1"),
        ({"grace": -1}, "grace"),
        ({"late": "soon"}, "next"),
        ({"ranks": 2}, "at most 1"),
    ],
)
def test_what_cannot_be_is_refused(options, said):
    def program(comm):
        net = network()
        with pytest.raises(UsageError, match=said):
            mt.DistributedOptimizer(
                sgd(net.parameters()), net, comm, synchronizer=mt.Backup(**options)
            )

    run(2, program)


def test_parameters_are_unfrozen_where_all_ranks_meet():
    def program(comm):
        net = network()
        net[0].requires_grad_(False)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.Backup(grace=PATIENT)
        )
        for step in range(4):
            if step == 2:
                opt.synchronize()
                net[0].requires_grad_(True)
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        opt.synchronize()
        assert not torch.equal(net[0].weight, network()[0].weight)
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second)
