"""Ranks that train by themselves between meetings, against twins in plain torch and numbers."""

import copy
import pickle
import warnings
from contextlib import contextmanager
from math import sqrt
from unittest.mock import Mock

import pytest
import torch
from methods import batch, loss_of, network, sgd, trained, values

import mpitrain as mt
from mpitrain.comm import comparison
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.local_steps.averaging import Period
from mpitrain.synchronizers.local_steps.rank_status import Summary

EXACT = 1e-12
network(0)  # drawn before there are threads


# -- in numbers ----------------------------------------------------------------------------------


def moved(moves, steps, synchronizer, first=1.0, finish=True):
    """Let rank r move its only parameter by moves[r] in each step; return where all are."""

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        net.weight.data.fill_(first)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer=synchronizer
        )
        seen = []
        for _ in range(steps):
            net.weight.grad = torch.full((1, 1), -float(moves[comm.rank]), dtype=torch.float64)
            opt.step()
            seen.append(net.weight.item())
        if finish:
            opt.synchronize()
            seen.append(net.weight.item())
        return seen

    return run(len(moves), program)


def test_an_outer_step_with_momentum_in_numbers():
    for seen in moved([-0.2, -0.4], 2, mt.DiLoCo(every=1)):
        assert seen == pytest.approx([0.601, 0.0319, 0.0319], abs=1e-12)
    for seen in moved([-0.2, -0.4], 2, mt.DiLoCo(every=1, lr=2, momentum=0.5, nesterov=False)):
        assert seen == pytest.approx([0.4, -0.5, -0.5], abs=1e-12)  # twice 0.3, then 0.3 + 0.15


def test_a_request_to_save_shows_in_one_step_only():
    def request(step, net, opt):
        opt.comm.control.save |= step == opt.comm.rank == 0
        seen[opt.comm.rank].append(opt.save_requested)

    seen = [[], []]
    trained(2, 6, between=request, synchronizer=mt.LocalSGD(every=3))
    assert seen[0] == seen[1] and sum(seen[0]) == 1


def test_a_fragment_that_arrives_late_is_mixed_with_what_a_rank_has():
    rule = mt.DiLoCo(every=2, lr=1, momentum=0, delay=1, mixing=0.5)
    first, second = moved([1.0, 3.0], 3, rule, first=0.0, finish=False)
    # sent after 2 steps: 2 and 6, mean 4; a step later they are at 3 and 9
    assert (first, second) == ([1, 2, 3.5], [3, 6, 6.5])


def test_what_a_rank_did_meanwhile_is_added_to_the_mean():
    first, second = moved([1.0, 3.0], 4, mt.CoCoD(every=2), first=0.0)
    # sent 2 and 6, mean 4; two steps later 4 + 2 and 4 + 6; then all take the mean
    assert (first, second) == ([1, 2, 3, 6, 8], [3, 6, 9, 10, 8])


def test_elastic_averaging_gives_the_centre_what_it_takes_from_ranks():
    first, second = moved([1.0, 3.0], 1, mt.EASGD(every=1, pull=0.5), first=0.0)
    # centre 0 + 0.5 * 2; ranks 1 - 0.25 * 1 and 3 - 0.25 * 3; their sum stays 4
    assert (first[0], second[0]) == (0.75, 2.25)
    assert first[1] == second[1] == pytest.approx((0.75 + 2.25 + 1) / 3)


def test_weights_that_share_their_memory_are_pulled_once():
    def program(comm):
        net = torch.nn.ModuleList(torch.nn.Linear(1, 1, bias=False) for _ in range(2))
        net[0].weight.data = net[1].weight.data = torch.zeros(1, 1)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=mt.EASGD(every=1, pull=0.5),
        )
        net[0].weight.grad = torch.full((1, 1), -1.0 - 2 * comm.rank)
        opt.step()
        return net[1].weight.item()

    assert run(2, program) == [0.75, 2.25]


# -- twins ---------------------------------------------------------------------------------------


def twin(steps, size, every, meet):
    """Train a model for each rank; meet(rows, common) after every so many steps and at the end.

    rows: (ranks, parameters); returns where the ranks go on, and the new common point.
    """
    nets = [network() for _ in range(size)]
    optimizers = [sgd(net.parameters()) for net in nets]
    common = values(nets[0])
    for step in range(1, steps + 1):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step - 1)).backward()
            optimizer.step()
        if step % every == 0 or step == steps:
            rows, common = meet(torch.stack([values(net) for net in nets]), common)
            for net, row in zip(nets, rows, strict=True):
                torch.nn.utils.vector_to_parameters(row.clone(), net.parameters())
    return common


def finished(size, steps, **options):
    def finish(step, net, opt):
        if step == steps - 1:
            opt.synchronize()

    found = trained(size, steps, between=finish, **options)
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    return found[0][0]


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_diloco_is_sgd_with_nesterov_on_the_mean_move(size):
    outer = torch.nn.Parameter(values(network()))
    optimizer = torch.optim.SGD([outer], lr=0.7, momentum=0.9, nesterov=True)

    def meet(rows, common):
        outer.grad = common - rows.mean(0)
        optimizer.step()
        return outer.detach().clone().expand_as(rows), outer.detach().clone()

    mine = finished(size, 10, synchronizer=mt.DiLoCo(every=4))
    torch.testing.assert_close(mine, twin(10, size, 4, meet), rtol=0, atol=EXACT)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_diloco_without_an_outer_optimizer_is_local_sgd_to_the_bit(size):
    assert torch.equal(
        finished(size, 10, synchronizer=mt.DiLoCo(every=4, lr=1, momentum=0)),
        finished(size, 10, synchronizer=mt.LocalSGD(every=4)),
    )


def test_each_fragment_has_its_turn_once_a_round():
    def program(comm):
        net = torch.nn.Sequential(*(torch.nn.Linear(1, 1, bias=False) for _ in range(2)))
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=mt.DiLoCo(every=4, fragments=2, lr=1, momentum=0),
        )
        for param in net.parameters():
            param.data.fill_(0.0)
        seen = []
        for _ in range(6):
            for param in net.parameters():
                param.grad = torch.full((1, 1), -1.0 - comm.rank)
            opt.step()
            seen.append([param.item() for param in net.parameters()])
        return seen

    first, second = run(2, program)
    assert first == [[1, 1], [3, 2], [4, 3], [5, 6], [6, 7], [9, 8]]
    assert second == [[2, 2], [3, 4], [5, 6], [7, 6], [9, 8], [9, 10]]


# -- how long a round is -------------------------------------------------------------------------


def test_rounds_that_grow_by_one_step():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(every=1, grow=1)
        )
        before = rounds = 0
        for _ in range(55):
            opt.step()
            rounds += opt.traffic.sent > before
            before = opt.traffic.sent
        return rounds

    assert run(2, program) == [10, 10]


def test_rounds_get_shorter_as_the_loss_falls():
    period = Period(16, loss=lambda: 0.0)
    lengths = []
    for loss in (4.0, 1.0, 0.25, float("nan"), 9.0):
        period.end_round(Summary(loss=loss))
        lengths.append(period.every)
    assert lengths == [16, 8, 4, 4, 16]


def test_rounds_are_as_long_as_it_takes_to_wait_for_a_tenth_of_the_time():
    period = Period(8, waiting=0.1)
    for exchange in (99.0, 9.0, 2.0):  # the last that was told is that of the round before
        period.end_round(Summary(step_seconds=1.0, exchange_seconds=exchange))
    assert period.every == 18
    steps, exchange = period.every * 1.0, 2.0
    assert exchange / (steps + exchange) <= 0.1


def test_the_loss_comes_from_the_program():
    def program(comm):
        net, last = network(), [4.0]
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()),
            net,
            comm,
            synchronizer=mt.LocalSGD(every=4, loss=lambda: last[0]),
        )
        sent = []
        for step in range(10):
            last[0] = 4.0 if step < 4 else 1.0 + comm.rank - 0.5
            opt.step()
            sent.append(opt.traffic.sent)
        return [step for step in range(1, 10) if sent[step] > sent[step - 1]]

    assert run(2, program) == [[3, 7, 9]] * 2


# -- bytes ---------------------------------------------------------------------------------------


@pytest.mark.few(3)
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    "synchronizer",
    [
        mt.LocalSGD(every=4),
        mt.DiLoCo(every=4),
        mt.DiLoCo(every=4, fragments=2, delay=1),
        mt.CoCoD(every=4),
        mt.EASGD(every=4),
    ],
    ids=repr,
)
def test_one_in_every_so_many_bytes_is_sent(size, synchronizer):
    traffic = trained(size, 12, synchronizer=synchronizer)[0][1].traffic
    nbytes = 8 * values(network()).numel()
    assert traffic.dense == int(12 * 2 * (size - 1) / size * nbytes)
    assert traffic.sent == pytest.approx(traffic.dense / 4, abs=1)


# -- one rank has an overflow --------------------------------------------------------------------


def test_a_rank_that_overflows_skips_alone_and_all_go_on_with_one_scale():
    def program(comm, unscales):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(every=4)
        )
        scaler = torch.amp.GradScaler("cpu", 2.0**10, growth_interval=1000)
        opt.register_state(scaler)
        scales = []
        for step in range(8):
            opt.zero_grad()
            loss = loss_of(net, batch(comm.rank, step))
            overflows = (comm.rank, step) in ((1, 1), (0, 7))
            scaler.scale(loss * (float("inf") if overflows else 1)).backward()
            if unscales:
                scaler.unscale_(opt)
            before = values(net)
            scaler.step(opt)
            if overflows and step < 7:
                assert torch.equal(values(net), before)
            scaler.update()
            scales.append(scaler.get_scale() / 2**10)
        return values(net), scales

    def expected():
        nets = [network() for _ in range(2)]
        optimizers = [sgd(net.parameters()) for net in nets]
        for step in range(8):
            for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
                if (rank, step) not in ((1, 1), (0, 7)):
                    optimizer.zero_grad()
                    loss_of(net, batch(rank, step)).backward()
                    optimizer.step()
            if step % 4 == 3:
                mean = torch.stack([values(net) for net in nets]).mean(0)
                for net in nets:
                    torch.nn.utils.vector_to_parameters(mean.clone(), net.parameters())
        return mean

    for unscales in (False, True):
        (mine, first), (other, second) = run(2, lambda comm, u=unscales: program(comm, u))
        assert torch.equal(mine, other)
        torch.testing.assert_close(mine, expected(), rtol=0, atol=1e-9)
        assert first == [1, 1, 1, 0.5, 0.5, 0.5, 0.5, 0.25]
        assert second == [1, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.25]


@pytest.mark.parametrize("between", [False, True])
def test_optimizers_step_with_the_scale_of_their_losses_wherever_ranks_meet(between):
    def program(comm):
        nets = [torch.nn.Linear(1, 1, bias=False) for _ in range(2)]
        opts = [
            mt.DistributedOptimizer(
                torch.optim.SGD(net.parameters(), lr=1.0),
                net,
                comm,
                synchronizer=mt.LocalSGD(every=2),
            )
            for net in nets
        ]
        scaler = torch.amp.GradScaler("cpu", 2.0 ** (8 + comm.rank))
        for opt in opts:
            opt.register_state(scaler)
        before = [net.weight.item() for net in nets]
        for _ in range(2):
            for opt in opts:
                opt.zero_grad()
            scaler.scale(sum(net(torch.ones(1, 1)).sum() for net in nets)).backward()
            for opt in opts:
                scaler.step(opt)
            scaler.update()
            if between:
                opts[0].synchronize()
        return [first - net.weight.item() for first, net in zip(before, nets, strict=True)]

    assert run(2, program) == [pytest.approx([2.0, 2.0], abs=1e-6)] * 2


def test_a_closure_is_each_ranks_own():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            torch.optim.LBFGS(net.parameters(), lr=0.1, max_iter=2),
            net,
            comm,
            synchronizer=mt.LocalSGD(every=4),
        )

        def closure():
            opt.zero_grad()
            loss = loss_of(net, batch(comm.rank, 0))
            loss.backward()
            return loss

        losses = []
        with opt.join():
            for _ in range(3 + comm.rank):
                losses.append(float(opt.step(closure)))
        return losses, values(net)

    (first, mine), (second, other) = run(2, program)
    assert torch.equal(mine, other) and first[-1] < first[0] != second[0]


# -- other numbers of batches --------------------------------------------------------------------

SYNCHRONIZERS = [
    mt.LocalSGD(every=4),
    mt.DiLoCo(every=4),
    mt.CoCoD(every=2),
    mt.EASGD(every=3),
    mt.DiLoCo(every=4, fragments=2, delay=1),
    mt.LocalSGD(every=3, start=4),
    mt.Gossip(),
    mt.Gossip("ring", every=2, overlap=False),
    mt.Stale(),
    mt.Stale(steps=2, start=3),
    mt.SSP(),
    mt.LASG(),
    mt.SparseLoCo(every=4, share=0.5),
    mt.LeanDiLoCo(overlap=True),
]


@pytest.mark.few(9)
@pytest.mark.parametrize("counts", [(3, 9, 6), (0, 5, 11), (8, 8, 8), (7, 2, 0)])
@pytest.mark.parametrize("synchronizer", [*SYNCHRONIZERS, mt.Backup(grace=1e9)], ids=repr)
@pytest.mark.long
def test_ranks_without_a_batch_take_part_until_all_are_done(synchronizer, counts):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        schedule = torch.optim.lr_scheduler.ExponentialLR(opt, 0.9)
        opt.register_state(schedule)
        for epoch in range(2):
            with opt.join():
                for step in range(counts[comm.rank]):
                    opt.zero_grad()
                    loss_of(net, batch(comm.rank, step + 100 * epoch)).backward()
                    opt.step()
                    schedule.step()
                    if step == 1 and min(counts) > 1:
                        opt.synchronize()
        return values(net), opt.steps, schedule.get_last_lr()

    found = run(3, program)
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    assert [each[1] for each in found] == [2 * max(counts)] * 3
    assert all(each[2] == pytest.approx([0.3 * 0.9 ** (2 * max(counts))]) for each in found)


@pytest.mark.parametrize(
    "synchronizer, norm, begins",
    [
        (mt.LocalSGD(every=2, start=3), torch.nn.Identity, True),
        (mt.Stale(start=3), torch.nn.Identity, True),
        (mt.LocalSGD(every=2, start=3), torch.nn.BatchNorm1d, False),
        (mt.Gossip(waits=False, start=3), torch.nn.Identity, False),
    ],
)
def test_a_start_that_is_reached_within_join_takes_effect_at_the_next(synchronizer, norm, begins):
    def program(comm):
        net, grads = torch.nn.Sequential(*network(), norm(16)).double(), []
        net = mt.SyncBatchNorm.convert(net, comm)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        opt.register_state()
        for _ in range(3):
            with opt.join():
                for step in range(1 + comm.rank):
                    opt.zero_grad()
                    loss_of(net, batch(comm.rank, step)).backward()
                    if step == 0:
                        grads.append(net[0].weight.grad.clone())
                    opt.step()
        return grads, values(net)

    (grads, ours), (other_grads, theirs) = run(2, program)
    assert list(map(torch.equal, grads, other_grads)) == [True, True, not begins]
    assert torch.equal(ours, theirs)


def test_the_mean_is_over_the_ranks_that_have_trained_in_the_round():
    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        net.weight.data.fill_(0.0)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer=mt.LocalSGD(every=2)
        )
        with opt.join():
            for _ in range((4, 2)[comm.rank]):
                net.weight.grad = torch.full((1, 1), -1.0 - comm.rank, dtype=torch.float64)
                opt.step()
        return net.weight.item()

    assert run(2, program) == [3 + 2, 3 + 2]  # both: mean of 2 and 4; then rank 0 alone: 2


# -- frozen and unfrozen -------------------------------------------------------------------------


@pytest.mark.few(4)
@pytest.mark.parametrize("synchronizer", SYNCHRONIZERS, ids=repr)
def test_frozen_parameters_do_not_travel_until_they_are_trained(synchronizer):
    def program(comm):
        net = network()
        net[0].requires_grad_(False)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        sent = []
        for step in range(24):
            if step == 13:
                net[0].requires_grad_(True)
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
            if step in (11, 23):
                opt.synchronize()
                sent.append(opt.traffic.sent)
        return values(net), sent

    (mine, sent), (other, _) = run(2, program)
    assert torch.equal(mine, other)
    assert not torch.equal(mine[: 24 * 32], values(network())[: 24 * 32])
    assert sent[1] - sent[0] > 1.5 * sent[0]


@pytest.mark.few(5)
@pytest.mark.parametrize(
    "synchronizer",
    [*SYNCHRONIZERS, mt.Gossip([(0, 1), (1, 2), (2, 0), (0, 2)]), mt.LeanDiLoCo()],
    ids=repr,
)
def test_models_of_16_bits_end_equal(synchronizer):
    def program(comm):
        net = network().to(torch.bfloat16)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.05), net, comm, synchronizer=synchronizer
        )
        held_out = batch(comm.rank, 30).to(torch.bfloat16)
        before = loss_of(net, held_out).item()
        for step in range(30):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step).to(torch.bfloat16)).backward()
            opt.step()
        opt.synchronize()
        return values(net), before - loss_of(net, held_out).item()

    found = run(3, program)
    assert all(torch.equal(mine, found[0][0]) for mine, _ in found)
    assert all(gain > 0 for _, gain in found)


@pytest.mark.parametrize("synchronizer", [mt.LocalSGD(every=4), mt.CoCoD(every=4)], ids=repr)
def test_who_waits_for_a_long_round_excuses_the_others(synchronizer):
    def program(comm):
        told, active = [], []

        @contextmanager
        def announce(what):
            told.append(what)
            active.append(what)
            yield
            active.remove(what)

        comm.timeout, comm.announce = 1e-9, announce
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for _ in range(9):
            opt.step()
        return told.count("a round of local steps"), len(active)

    assert run(2, program) == [(2, 1), (2, 1)]


@pytest.mark.filterwarnings("error")
def test_rounds_longer_than_a_batch_systems_notice_are_logged(monkeypatch, caplog):
    monkeypatch.setattr("mpitrain.synchronizers.local_steps.local_base.NOTICE_SECONDS", 0.0)
    caplog.set_level("INFO", "mpitrain")
    trained(2, 4, synchronizer=mt.LocalSGD(every=4))
    assert "a stop waits for its end" in caplog.text


# -- one model for evaluations and saves ---------------------------------------------------------


def test_a_model_that_is_one_ranks_own_is_not_used_in_silence():
    def program(comm):
        net, said = network(), []
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(every=4)
        )
        for use in (lambda: net.eval()(batch(0, 0)), net.state_dict):
            for wait in (True, False):
                opt.step()
                if wait:
                    opt.synchronize()
                if comm.rank == 0:
                    with warnings.catch_warnings(record=True) as caught:
                        warnings.simplefilter("always")
                        use()
                    said.append([str(one.message) for one in caught])
        pickle.loads(pickle.dumps(net)).state_dict()
        copy.deepcopy(net)(batch(0, 0))
        return said

    silent, warned, *rest = run(2, program)[0]
    assert silent == [] and "call optimizer.synchronize() on all ranks" in warned[0]
    assert rest == [[], []]  # once is enough


def test_a_wish_to_stop_reaches_all_ranks_at_the_end_of_a_round():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.DiLoCo(every=4)
        )
        for step in range(1, 20):
            comm.control.stop |= comm.rank == 1 and step == 6
            opt.step()
            if opt.stop_requested:
                return step, values(net)

    (first, mine), (second, other) = run(2, program)
    assert first == second == 8 and torch.equal(mine, other)


def test_bits_are_compared_when_all_have_one_model(monkeypatch):
    bits = comparison.check_equal_bits

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, check_every=3, synchronizer=mt.LocalSGD(every=4)
        )
        for step in range(1, 9):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
            if compared.pop(net[0].weight, None):
                yield step

    def recorded(names, params, comm):
        compared.update(dict.fromkeys(params, True))
        return bits(names, params, comm)

    compared = {}
    monkeypatch.setattr(comparison, "check_equal_bits", recorded)
    assert run(2, lambda comm: list(program(comm))) == [[4, 8]] * 2  # not within a round, at 3


@pytest.mark.parametrize("check_every", [2, 5])
def test_all_ranks_compare_bits_in_the_same_step_after_uneven_inputs(check_every):
    def program(comm):
        net, local = network(), mt.LocalSGD(every=2)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, check_every=check_every, synchronizer=local
        )

        def train(steps):
            for step in range(steps):
                opt.zero_grad()
                loss_of(net, batch(comm.rank, step)).backward()
                opt.step()

        with opt.join():
            train(1 + 3 * comm.rank)
        train(8)
        return net[0].weight

    assert torch.equal(*run(2, program))


def test_bits_are_compared_at_the_end_of_a_join(monkeypatch):
    def program(comm):
        net, local = network(), mt.LocalSGD(every=2)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, check_every=2, synchronizer=local
        )
        with opt.join():
            for step in range(2 + comm.rank):
                opt.zero_grad()
                loss_of(net, batch(comm.rank, step)).backward()
                opt.step()
            compared.pop(net[0].weight, None)
        return net[0].weight in compared

    def recorded(names, params, comm):
        compared.update(dict.fromkeys(params, True))
        return bits(names, params, comm)

    compared, bits = {}, comparison.check_equal_bits
    monkeypatch.setattr(comparison, "check_equal_bits", recorded)
    assert run(3, program) == [True] * 3


def test_equal_replicas_are_not_broadcast_after_synchronize():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(every=2)
        )
        for step in range(4):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
            if step == 1:
                opt.synchronize()
                comm.broadcast = Mock(wraps=comm.broadcast)
        return comm.broadcast.call_count

    assert run(3, program) == [0] * 3


# -- what cannot be ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make, said",
    [
        (lambda: mt.DiLoCo(every=100, fragments=37), "such as 111"),
        (lambda: mt.DiLoCo(every=10, fragments=5, delay=3), "give at most 2,"),
        (lambda: mt.DiLoCo(every=4, delay=4), "give at most 3,"),
        (lambda: mt.DiLoCo(momentum=1.0), "from 0 to below 1"),
        (lambda: mt.DiLoCo(mixing=0.5), "give delay"),
        (lambda: mt.CoCoD(every=4, delay=5), "give at most 4,"),
        (lambda: mt.EASGD(pull=0), "pull=0"),
        (lambda: mt.LocalSGD(waiting=10), "waiting=10"),
        (lambda: mt.LocalSGD(loss=3.0), "function without arguments"),
        (lambda: mt.LocalSGD(grow=1, waiting=0.1), "give one of them"),
    ],
)
def test_numbers_that_cannot_be_are_refused(make, said):
    with pytest.raises(UsageError, match=said):
        make()


def test_adacomm_follows_the_square_root():
    period = Period(10, loss=lambda: 0.0)
    period.end_round(Summary(loss=9.0))
    period.end_round(Summary(loss=3.0))
    assert period.every == -int(-10 * sqrt(3.0 / 9.0) // 1)


def test_sparse_momentum_is_averaged_for_a_save_and_stays_sparse():
    def program(comm):
        net = torch.nn.ModuleList(torch.nn.Embedding(3, 1, sparse=True) for _ in range(2))
        inner = torch.optim.SGD(net.parameters(), 0.1, momentum=0.5, nesterov=True)
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer="local_sgd")
        used = net[: 1 + comm.rank]  # rank 0 has no momentum of the second table
        sum(table(torch.tensor([comm.rank])) for table in used).backward()
        opt.step()
        state = opt.full_state_dict()["state"]
        momenta = [state[i]["momentum_buffer"] for i in range(2)]
        assert all(momentum.is_sparse for momentum in momenta)
        return [momentum.to_dense().flatten().tolist() for momentum in momenta]

    assert run(2, program) == [[[0.5, 0.5, 0], [0, 1, 0]]] * 2
