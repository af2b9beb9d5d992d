"""Means that are used some steps after they have left, against twins in plain torch and counts."""

import copy
import time

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, trained, values
from patience import until

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

EXACT = 1e-12
STILL = 1e-9
network(0)  # drawn before there are threads


def late_sgd(size, steps, late, ends=(), optimizer=sgd, code=None):
    """Train one model with mean gradients of `late` steps ago; all that wait are used at `ends`."""
    net = network()
    optimizer, waiting = optimizer(net.parameters()), []
    for step in range(steps):
        grads = [
            torch.autograd.grad(loss_of(net, batch(rank, step)), list(net.parameters()))
            for rank in range(size)
        ]
        waiting.append([sum(each) / size for each in zip(*grads, strict=True)])
        while len(waiting) > (0 if step in (*ends, steps - 1) else late):
            for param, grad in zip(net.parameters(), waiting.pop(0), strict=True):
                param.grad = grad
            optimizer.step()
    return values(net)


def finish_at(*steps):
    def finish(step, net, opt):
        if step in steps:
            opt.synchronize()

    return finish


@pytest.mark.few(3)
@pytest.mark.parametrize("size, late", [(2, 1), (3, 1), (5, 1), (2, 3), (3, 2)])
def test_a_step_uses_the_mean_gradients_of_an_earlier_one(size, late):
    found = trained(size, 12, between=finish_at(4, 11), synchronizer=mt.Stale(steps=late))
    assert all(torch.equal(mine, found[0][0]) for mine, *_ in found)
    torch.testing.assert_close(found[0][0], late_sgd(size, 12, late, ends=(4,)), rtol=0, atol=EXACT)


def moved(moves, steps, synchronizer, first=0.0):
    """Let rank r move its only parameter by moves[r] in each step; return where all are."""

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer=synchronizer
        )
        net.weight.data.fill_(first)
        seen = []
        for _ in range(steps):
            net.weight.grad = torch.full((1, 1), -float(moves[comm.rank]), dtype=torch.float64)
            opt.step()
            seen.append(net.weight.item())
            assert net.weight.grad.item() == -moves[comm.rank]  # the program's own stays
        opt.synchronize()
        return [*seen, net.weight.item()]

    return run(len(moves), program)


def test_every_gradient_is_used_once():
    assert moved([1.0, 3.0], 4, mt.Stale()) == [[0, 2, 4, 6, 8]] * 2
    assert moved([1.0, 3.0], 4, mt.Stale(steps=3)) == [[0, 0, 0, 2, 8]] * 2


def still(params):
    """Return an optimizer that changes next to nothing, so that gradients are the same again."""
    return torch.optim.SGD(params, lr=STILL)


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize(
    "compressor", ["int8", "sign", mt.TopK(0.05), mt.DGC(0.05, momentum=0.0, warmup=4)], ids=repr
)
def test_late_gradients_are_packed_like_others(compressor):
    early, late = (
        trained(3, 8, still, between=finish_at(7), compressor=compressor, **options)
        for options in ({}, {"synchronizer": "stale"})
    )
    change = (early[0][0] - values(network())) / STILL
    torch.testing.assert_close(
        (late[0][0] - values(network())) / STILL,
        change,
        rtol=0,
        atol=1e-3 * float(change.abs().max()),
    )


@pytest.mark.few(5)
@pytest.mark.parametrize("start", [0, 4])
@pytest.mark.parametrize(
    "compressor", [mt.TopK(0.05), mt.PowerSGD(1, warmup=2), "ef_sign"], ids=repr
)
def test_what_is_used_and_what_is_left_behind_is_all_there_was(compressor, start):
    kept = {}

    def keep(step, net, opt):
        if step == 7:
            kept[opt.comm.rank] = saved(net, opt)["communication"]["plan"]["method"]["kept"]

    found = trained(
        2, 8, still, between=keep, compressor=compressor, synchronizer=mt.Stale(start=start)
    )
    net, used = network(), (values(network()) - found[0][0]) / STILL
    left = torch.cat(
        [
            kept[0]["gradients"].get(name, torch.zeros_like(param)).reshape(-1)
            for name, param in net.named_parameters()
        ]
    )
    total = (
        sum(
            torch.cat(
                [
                    grad.reshape(-1)
                    for grad in torch.autograd.grad(
                        loss_of(net, batch(rank, step)), list(net.parameters())
                    )
                ]
            )
            for rank in range(2)
            for step in range(8)
        )
        / 2
    )
    assert left.norm() > 0.01 * total.norm()
    torch.testing.assert_close(used + left, total, rtol=0, atol=1e-4 * float(total.abs().max()))


@pytest.mark.parametrize("bound", [0, 1, 3])
def test_every_update_is_in_the_common_model_once(bound):
    found = moved([1.0, 3.0, 8.0], 9, mt.SSP(bound=bound))
    assert [seen[-1] for seen in found] == pytest.approx([9 * 4] * 3, abs=EXACT)
    if bound == 0:
        assert found[0][:3] == pytest.approx([4, 8, 12], abs=EXACT)


@pytest.mark.parametrize("size", [2, 5])
def test_without_a_step_ahead_it_is_bulk_synchronous(size):
    plain, mine = (trained(size, 9, synchronizer=how)[0][0] for how in ("bsp", mt.SSP(bound=0)))
    torch.testing.assert_close(mine, plain, rtol=0, atol=EXACT)


@pytest.mark.long
@pytest.mark.parametrize(
    "synchronizer, bound",
    [(mt.SSP(bound=3), 3), (mt.SSP(bound=1), 1), (mt.Stale(steps=2), 2)],
    ids=repr,
)
def test_with_one_slow_rank_the_fastest_stops_exactly_at_the_bound(synchronizer, bound):
    made, ahead = [0, 0, 0], []

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for step in range(10):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            if comm.rank == 1:
                until(lambda step=step: min(made[0], made[2]) >= min(step + bound, 10))
                time.sleep(0.01)  # in which they would go on if they could
                ahead.append((made[0] - step, made[2] - step))
            opt.step()
            made[comm.rank] += 1
        opt.synchronize()
        return values(net)

    first, *others = run(3, program)
    assert ahead[: 11 - bound] == [(bound, bound)] * min(10, 11 - bound)
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize(
    "options",
    [
        {"synchronizer": mt.Stale()},
        {"synchronizer": mt.Stale(steps=3), "compressor": "int8"},
        {"synchronizer": mt.Stale(start=2), "compressor": mt.TopK(0.05)},
        {"synchronizer": mt.SSP(bound=0), "compressor": "int8"},
    ],
    ids=repr,
)
def test_a_checkpoint_goes_on_to_the_bit(options):
    kept = {}

    def keep(step, net, opt):
        if step == 5:
            kept[opt.comm.rank] = copy.deepcopy(saved(net, opt))
        if step == 11:
            opt.synchronize()

    whole = trained(3, 12, between=keep, **options)
    again = trained(3, 6, first=6, state=kept[1], between=finish_at(11), **options)
    assert torch.equal(whole[0][0], again[0][0])


@pytest.mark.parametrize("synchronizer", [mt.Stale(steps=2), mt.SSP()], ids=repr)
def test_what_is_loaded_is_not_touched_by_what_was_under_way(synchronizer):
    def load(step, net, opt):
        if step == 4 and opt.comm.rank:  # so that rank 0 has an update in flight
            until(lambda: ahead)
        if step == 5:
            ahead.append(True)
            restore(kept, net, opt)
        if step == 6:
            opt.synchronize()

    def save(step, net, opt):
        kept.update(saved(net, opt))

    kept, ahead = {}, []
    trained(2, 1, between=save, synchronizer=synchronizer)
    found = trained(2, 7, between=load, synchronizer=synchronizer)
    expected = trained(2, 1, between=load, first=6, state=kept, synchronizer=synchronizer)
    assert torch.equal(found[0][0], expected[0][0])


def test_an_overflow_is_left_out_of_the_mean():
    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False)
        net.weight.data.fill_(0.0)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer="stale"
        )
        scaler = torch.amp.GradScaler("cpu", 4.0)
        opt.register_state(scaler)
        for step in range(3):
            opt.zero_grad()
            factor = float("inf") if (comm.rank, step) == (1, 1) else -1.0 - 2 * comm.rank
            scaler.scale(net(torch.ones(1, 1)).sum() * factor).backward()
            scaler.step(opt)
            scaler.update()
        opt.synchronize()
        return net.weight.item()

    assert run(2, program) == [2 + 1 + 2] * 2


def test_a_closure_is_evaluated_once_a_step():
    def program(comm):
        net, calls = network(), []
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="stale")

        def closure():
            calls.append(1)
            opt.zero_grad()
            loss = loss_of(net, batch(comm.rank, len(calls) - 1))
            loss.backward()
            return loss.detach()

        losses = [float(opt.step(closure)) for _ in range(5)]
        opt.synchronize()
        return values(net), len(calls), losses[0] > 0

    (mine, *rest), _ = run(2, program)
    assert rest == [5, True]
    torch.testing.assert_close(mine, late_sgd(2, 5, 1), rtol=0, atol=EXACT)


@pytest.mark.parametrize(
    "options, said",
    [
        ({"synchronizer": mt.Stale(steps=2), "compressor": "top_k"}, r"Stale\(steps=1\)"),
        ({"synchronizer": mt.SSP(), "compressor": "top_k"}, "int8"),
        ({"synchronizer": mt.SSP(), "compressor": "sign"}, "it is for gradients"),
    ],
)
def test_compressors_that_cannot_be_late_are_refused(options, said):
    def program(comm):
        net = network()
        with pytest.raises(UsageError, match=said):
            mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **options)

    run(2, program)


def test_optimizers_that_need_more_than_a_gradient_are_refused():
    def program(comm):
        net = network()
        with pytest.raises(UsageError, match="LBFGS"):
            mt.DistributedOptimizer(
                torch.optim.LBFGS(net.parameters()), net, comm, synchronizer="stale"
            )

    run(2, program)


@pytest.mark.parametrize(
    "make", [lambda: mt.Stale(steps=0), lambda: mt.SSP(bound=-1), lambda: mt.SSP(bound=1.5)]
)
def test_bounds_that_cannot_be_are_refused(make):
    with pytest.raises(UsageError, match="number of steps"):
        make()
