"""EASGD: each rank explores by itself, held by a spring to a centre that follows all of them."""

from __future__ import annotations

from dataclasses import dataclass

from mpitrain.synchronizers import checks
from mpitrain.synchronizers.averaging import Averaging, Pace
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.replica import Flats, Replica
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class EASGD:
    """Pull each rank's parameters towards a common centre, and the centre towards their mean.

    every: steps between two pulls. pull: how much of the way to the mean the centre goes, 0.9 as
    the authors have it; a rank goes pull/ranks of its way to the centre. start: so many first steps
    average gradients.

    The ranks stay apart; where one model is asked for, it is the mean of all and of the centre.
    Every rank has the centre, so there is no server. Memory: the parameters three times.

    Source: Zhang, Choromanska and LeCun, Deep learning with elastic averaging SGD (NeurIPS 2015),
    synchronous form.
    """

    every: int = 10
    pull: float = 0.9
    start: int = 0

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        checks.between(self, pull=(0.001, 1.001))

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(
            tools,
            Averaging(tools, Pace(self.every), lambda: Spring(self.pull, tools.comm.size)),
            self.start,
        )


class Spring:
    """What is taken from the ranks is given to the centre: the sum of all stays."""

    levels = False
    keeps = True

    def __init__(self, pull: float, size: int) -> None:
        self._pull, self._size = pull, size

    def land(self, replica: Replica, mine: Flats | None) -> None:
        """Pull the centre to the mean, and this rank to where the centre was."""
        assert mine is not None
        for flat in replica.arena.flats.values():
            flat.mul_(self._pull)
        replica.advance()
        replica.shift(mine, -self._pull / self._size)

    def finish(self, replica: Replica) -> None:
        """Go on from the mean of all and of the centre."""
        for flat in replica.arena.flats.values():
            flat.mul_(self._size / (self._size + 1))
        replica.settle()
