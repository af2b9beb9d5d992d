"""Ranks that train at their own speed: sums by hand, whatever the order in which updates arrive."""

import copy
import doctest
import random
import time

import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values
from patience import until

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers import asp
from mpitrain.synchronizers.asynchronous import parameter_server
from mpitrain.synchronizers.asynchronous.update_buffer import buffer_parts
from mpitrain.synchronizers.local_steps.replica import Replica

EXACT = 1e-12
network(0)  # drawn before there are threads


def test_the_share_of_an_update_and_the_correction_are_as_published():
    for module, count in ((asp, 4), (parameter_server, 2)):
        assert doctest.testmod(module) == (0, count)


def moved(moves, calls, pauses=(), **options):
    """Let rank r move its only parameter by moves[r] in each of calls[r] steps."""

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0), net, comm, synchronizer=mt.ASP(**options)
        )
        net.weight.data.fill_(0.0)
        for _ in range(calls[comm.rank]):
            net.weight.grad = torch.full((1, 1), -float(moves[comm.rank]), dtype=torch.float64)
            opt.step()
            if comm.rank in pauses:
                time.sleep(0.01)
        opt.synchronize()
        return net.weight.item(), opt.steps

    return run(len(moves), program)


def test_every_update_is_in_the_common_model_once(monkeypatch):
    monkeypatch.setattr(asp, "update_weight", lambda ranks, missed: 1 / ranks)
    found = moved([1.0, 3.0, 8.0], [80, 70, 9], pauses=[2])
    assert found == [(pytest.approx((80 + 210 + 72) / 3, abs=EXACT), 159 // 3)] * 3


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2, 3])
def test_it_is_the_same_model_whoever_serves(count, monkeypatch):
    monkeypatch.setattr(asp, "update_weight", lambda ranks, missed: 1 / ranks)
    found = moved([1.0, 3.0, 8.0], [20, 10, 9], servers=count)
    assert found == [(pytest.approx((20 + 30 + 72) / 3, abs=EXACT), 39 // 3)] * 3


def test_the_fast_do_not_wait_for_the_slow():
    made = [0] * 3

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="asp")
        for step in range(2 if comm.rank == 1 else 40):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            if comm.rank == 1 and step:
                until(lambda: min(made[0], made[2]) == 40)
            opt.step()
            made[comm.rank] += 1
        opt.synchronize()
        return values(net), loss_of(net, batch(7, 7)).item()

    first, *others = run(3, program)
    assert all(torch.equal(first[0], other[0]) for other in others)
    assert first[1] < 0.5 * loss_of(network(), batch(7, 7)).item()


@pytest.mark.long
@pytest.mark.parametrize("counts", [(3, 9, 6), (0, 5, 11)])
def test_ranks_without_a_batch_leave_nobody_waiting(counts):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="asp")
        schedule = torch.optim.lr_scheduler.ExponentialLR(opt, 0.9)
        opt.register_state(schedule)
        with opt.join():
            for step in range(counts[comm.rank]):
                opt.zero_grad()
                loss_of(net, batch(comm.rank, step)).backward()
                opt.step()
                schedule.step()
        return values(net), opt.steps, schedule.get_last_lr()

    found = run(3, program)
    assert all(torch.equal(each[0], found[0][0]) for each in found)
    assert [each[1:] for each in found] == [
        (sum(counts) // 3, [pytest.approx(0.3 * 0.9 ** max(counts))])
    ] * 3


def test_a_checkpoint_is_where_a_run_goes_on():
    kept = {}

    def keep(step, net, opt):
        if step in (3, 7):
            kept[step, opt.comm.rank] = copy.deepcopy(saved(net, opt))

    options = {"synchronizer": mt.ASP(compensation=0.04), "compressor": "int8"}
    trained(2, 8, between=keep, **options)
    for name, value in kept[7, 0]["model"].items():
        assert torch.equal(value, kept[7, 1]["model"][name])
    found = trained(2, 4, first=4, state=kept[3, 1], between=keep, **options)
    assert torch.equal(found[0][0], found[1][0])


def test_ranks_that_know_of_other_numbers_of_steps_save_together(tmp_path):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer="asp")
        opt.step()
        opt.steps = comm.rank  # the second has heard of a step of all, the first not yet
        with mt.Checkpoints(str(tmp_path), comm=comm) as checkpoints:
            return checkpoints.save(1, model=net, optimizer=opt)

    assert len(set(run(2, program, seconds=20))) == 1


def test_one_rank_alone_is_the_plain_optimizer():
    plain, mine = (trained(1, 5, synchronizer=word)[0][0] for word in ("bsp", "asp"))
    assert torch.equal(plain, mine)


@pytest.mark.parametrize(
    "options, said",
    [
        ({"age": 0}, "at least 1"),
        ({"servers": -1}, "a number of ranks"),
        ({"compensation": -1}, "compensation"),
    ],
)
def test_what_cannot_be_is_refused(options, said):
    with pytest.raises(UsageError, match=said):
        mt.ASP(**options)


@pytest.mark.parametrize(
    "options, said",
    [
        ({"synchronizer": mt.ASP(servers=3)}, "choose at most 2"),
        ({"synchronizer": mt.ASP(servers=1), "compressor": "int8"}, "leave out servers"),
    ],
)
def test_servers_that_cannot_serve_are_refused(options, said):
    with pytest.raises(UsageError, match=said):
        trained(2, 1, **options)


@torch.no_grad()
def test_a_part_loses_no_update_in_any_order_of_rank_and_thread():
    """Updates are distinct powers of two, so each sum tells which ones it has."""
    for seed in range(20):
        params, draw = [torch.zeros(3).double(), torch.zeros(2, 2).double()], random.Random(seed)
        replica = Replica(params, {}, [0, 1], part_bytes=64)
        replica.set_anchors()
        part, own, others, sent, sending = buffer_parts(replica)[1], 0.0, 0.0, 0.0, False
        for power in range(40):
            action = draw.choice(["step", "apply", "thread", "thread"])
            if action == "step":
                params[1].add_(2.0 ** (power + 1))
                part.add_update(0.5)
                own += 2.0**power
            elif action == "apply":
                part.apply_incoming()
            elif sending := not sending:
                kept = part.start_sending()
                sent += part.part.span[0].item()
                assert sent == own and (kept is None or kept.equal(part.part.span))
            else:
                part.part.span.fill_(2.0**power)
                part.end_sending()
                others += 2.0**power
            assert action == "thread" or params[1].eq(own + others).all()


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"compressor": "bf16"}, {"synchronizer": mt.ASP(servers=2)}]
)
def test_a_model_in_several_parts_gets_every_update_once(options, monkeypatch):
    monkeypatch.setattr(asp, "update_weight", lambda ranks, missed: 1 / 4)
    monkeypatch.setattr(asp, "part_bytes", lambda params: 8192)
    monkeypatch.setattr("mpitrain.comm.replicas.IN_PLACE_BYTES", 8192)

    def program(comm):
        net = torch.nn.ParameterList(torch.zeros(32, 64) for _ in range(3))
        plain = torch.optim.SGD(net.parameters(), lr=1.0)
        opt = mt.DistributedOptimizer(plain, net, comm, **{"synchronizer": "asp", **options})
        for _ in range(6 * comm.rank):  # rank 0 only serves
            for number, param in enumerate(net):
                param.grad = torch.full_like(param, -1.0 - number)
            opt.step()
        opt.synchronize()
        return [param.mean().item() for param in net]

    rounding = 2**-6 if "compressor" in options else 1e-6
    assert run(3, program) == [pytest.approx([4.5, 9, 13.5], rel=rounding)] * 3


def test_parameters_that_share_memory_get_an_update_once(monkeypatch):
    monkeypatch.setattr(asp, "update_weight", lambda ranks, missed: 1 / 4)
    monkeypatch.setattr(asp, "part_bytes", lambda params: 8192)

    def program(comm):
        net = torch.nn.ParameterList(torch.zeros(32, 64) for _ in range(3))
        net[2].data = net[0].data
        plain = torch.optim.SGD(net.parameters(), lr=1.0)
        opt = mt.DistributedOptimizer(plain, net, comm, synchronizer="asp")
        for _ in range(4):
            for param in net:
                param.grad = torch.full_like(param, -1.0)
            opt.step()
        opt.synchronize()
        return [param.mean().item() for param in net]

    assert run(3, program) == [pytest.approx([6, 3, 6])] * 3
