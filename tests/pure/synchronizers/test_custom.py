"""Synchronizers that users wrote against the interface of f9b6353.

released/synchronizers-f9b6353/ holds unchanged source files of that release, as users copied them.
"""

import runpy
from contextlib import nullcontext
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any

import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.synchronizers.rounds import EveryStep

SOURCES = Path(__file__).parents[1] / "released" / "synchronizers-f9b6353"


@dataclass(frozen=True)
class Custom:
    rounds: Any


class Counting:
    """Has exactly the members of the released protocol, and accepts no others."""

    __slots__ = ("stays", "steps")
    local, level, uneven, drift, clerk = False, True, False, 0.0, None

    def __init__(self, tools):
        self.stays, self.steps = False, []

    def begin(self):
        pass

    def step(self):
        self.steps.append(self.stays)
        return True

    def finish(self):
        pass

    def join(self, word):
        return nullcontext()

    def state(self):
        return {"steps": list(self.steps)}

    def load(self, state):
        self.steps = list(state["steps"])


class MeanOfWeights(EveryStep):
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
        assert rounds is not Counting or "[False, True, False]" in str(state)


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


@pytest.mark.long
@pytest.mark.parametrize(
    "file, name, options",
    [
        ("local_sgd", "LocalSGD", {"start": 1}),
        ("cocod", "CoCoD", {}),
        ("easgd", "EASGD", {}),
        ("diloco", "DiLoCo", {"fragments": 2}),
    ],
)
def test_a_copy_of_a_released_synchronizer_trains_and_resumes(file, name, options):
    copied = runpy.run_path(str(SOURCES / f"{file}.txt"))[name]

    def resumed(synchronizer):
        states = []

        def save(number, net, opt):
            if number == 4:
                states.append(saved(net, opt))

        trained(2, 5, between=save, synchronizer=synchronizer)
        return trained(2, 4, first=5, state=states[0], synchronizer=synchronizer)[0][0]

    expected = resumed(getattr(mt, name)(every=2, **options))
    torch.testing.assert_close(resumed(copied(every=2, **options)), expected)


def test_a_lent_transport_has_its_released_members():
    def rounds(tools):
        transport = tools.carry()
        transport.turn()
        transport.level()
        assert transport.kept is transport.residuals
        return EveryStep()

    trained(2, 1, synchronizer=Custom(rounds))
