"""Talks whose messages arrive in any order end with all that they asked for."""

import random

import pytest
import torch

from mpitrain.compressors import Request
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.compressors.stats import Meter


class Work:
    """A message under way, which arrives when it is waited for, or by chance."""

    def __init__(self, flat: torch.Tensor, chance: random.Random) -> None:
        self.flat, self.chance, self.arrived = flat, chance, False

    def done(self) -> bool:
        self.arrived = self.arrived or self.chance.random() < 0.3
        return self.arrived

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        self.arrived = True

    def result(self) -> torch.Tensor:
        assert self.arrived
        return self.flat


class Lane:
    """Notes in which order talks use it."""

    def __init__(self, chance: random.Random) -> None:
        self.chance, self.order = chance, list[str]()

    def all_reduce(self, flat: torch.Tensor, op: str, what: str) -> Work:
        self.order.append(what)
        return Work(flat, self.chance)


@pytest.mark.parametrize("seed", range(20))
def test_talks_of_unequal_length_all_end_and_keep_their_order_in_every_lane(seed):
    chance = random.Random(seed)
    lanes = [Lane(chance) for _ in range(3)]
    talks, heard = Pipeline(lanes, Meter(2)), {}

    def talk(name, phases):
        for phase in range(phases):
            answer = yield Request("all_reduce", torch.full((2,), float(phase)))
            heard.setdefault(name, []).append(answer[0].item())

    phases = {f"talk {number}": chance.choice([1, 2, 3]) for number in range(6)}
    begun = [talks.begin(talk(name, count), name) for name, count in phases.items()]
    for one in chance.sample(begun, len(begun)):
        one.wait()
        assert one.ended
    assert heard == {
        name: [float(phase) for phase in range(count)] for name, count in phases.items()
    }
    for number, lane in enumerate(lanes):
        assert lane.order == [name for name, count in phases.items() if count > number]
