"""Synchronizers that users write."""

from dataclasses import dataclass
from math import inf
from typing import Any

import pytest
import torch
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
