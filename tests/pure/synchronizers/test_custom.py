"""Synchronizers that users write."""

from dataclasses import dataclass
from math import inf
from typing import Any

import pytest
import torch
from manual_pull import Pull, pulled
from methods import batch, loss_of, network, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.rounds import Rounds


@dataclass(frozen=True)
class Custom:
    rounds: Any


class Counting(Rounds):
    def __init__(self, tools):
        self.steps = []

    def step(self):
        self.steps.append(self.may_switch)
        return True

    def state(self):
        return {"steps": list(self.steps)}

    def load(self, state):
        self.steps = list(state["steps"])


class MeanOfWeights(Rounds):
    local = True

    def __init__(self, tools):
        self.tools = tools

    def step(self):
        for param in self.tools.params:
            self.tools.comm.all_reduce(param.data, op="mean")
        return True


def build(comm, rounds, **options):
    net = network()
    inner = sgd(net.parameters())
    return net, mt.DistributedOptimizer(inner, net, comm, synchronizer=Custom(rounds), **options)


def step(net, opt, number):
    opt.zero_grad()
    loss_of(net, batch(opt.comm.rank, number)).backward()
    opt.step()


@pytest.mark.long
@pytest.mark.parametrize("rounds", [Counting, MeanOfWeights])
def test_custom_rounds_train_through_state_dicts_join_and_checkpoints(rounds, tmp_path):
    expected = trained(2, 3)[0][0]  # SGD is linear, so averaging weights equals averaging gradients

    def program(comm):
        net, opt = build(comm, rounds)
        step(net, opt, 0)
        opt.load_state_dict(opt.state_dict())
        with opt.join():
            step(net, opt, 1)
        mt.Checkpoints(tmp_path, comm=comm).save(2, model=net, optimizer=opt)
        net, opt = build(comm, rounds)
        mt.Checkpoints(tmp_path, comm=comm).load(model=net, optimizer=opt)
        step(net, opt, 2)
        return values(net), opt.communication_state()

    for weights, state in run(2, program):
        torch.testing.assert_close(weights, expected)
        assert rounds is not Counting or "[True, False, True]" in str(state)


def test_custom_local_steps_unscale_gradients_and_skip_an_overflow():
    expected = trained(2, 1)[0][0]

    def program(comm):
        scaler = torch.amp.GradScaler("cpu")
        net, opt = build(comm, MeanOfWeights, scaler=scaler)
        for factor in (inf, 1.0):
            opt.zero_grad()
            scaler.scale(factor * loss_of(net, batch(comm.rank, 0))).backward()
            scaler.step(opt)
            scaler.update()
        return values(net)

    torch.testing.assert_close(run(2, program)[0], expected)


@pytest.mark.parametrize("rounds", [object(), type("Old", (Rounds,), {"level": False})()])
def test_rounds_with_another_interface_are_refused(rounds):
    with pytest.raises(UsageError, match="must return a subclass.*`in_sync`"):
        trained(2, 1, synchronizer=Custom(lambda tools: rounds))


def test_the_manuals_synchronizer_survives_overflow_evaluation_and_another_rank_count(tmp_path):
    def loss_or_none(net, rank, number):
        return None if (rank, number) == (1, 5) else loss_of(net, batch(rank, number))

    def program(comm):
        net, scaler = network(), torch.amp.GradScaler("cpu")
        inner = torch.optim.SGD(net.parameters(), lr=0.3)
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=Pull(), scaler=scaler)
        parts = {"model": net, "optimizer": opt, "scaler": scaler}
        checkpoints = mt.Checkpoints(tmp_path, comm=comm)
        first = checkpoints.load(**parts)
        for number in range(first, first + 8):
            opt.zero_grad()
            factor = inf if (comm.rank, number) == (1, 5) else 1.0
            scaler.scale(factor * loss_of(net, batch(comm.rank, number))).backward()
            scaler.step(opt)
            scaler.update()
            with opt.averaged_model():
                assert all(map(values(net).equal, comm.all_gather(values(net))))
        checkpoints.save(first + 8, **parts)
        return values(net), scaler.get_scale()

    expected = pulled(network(), loss_or_none, sizes=[3, 3, 2, 2], lr=0.3)
    run(3, program)
    for weights, scale in run(2, program):
        torch.testing.assert_close(weights, expected)
        assert scale == 2.0**15


def test_a_copy_of_local_sgd_with_the_names_of_its_imports_trains():
    from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
    from mpitrain.synchronizers.local_steps.local_base import LocalRounds
    from mpitrain.synchronizers.rounds import EveryStep, JobGroup, Tools  # noqa: F401

    def rounds(tools):
        method = Averaging(tools, Period(1, 0, None, None), OuterUpdate(tools.divide_state()))
        return LocalRounds(tools, method, 0, None)

    copied = trained(2, 2, synchronizer=Custom(rounds))
    torch.testing.assert_close(copied[0][0], trained(2, 2)[0][0])
