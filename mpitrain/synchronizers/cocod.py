"""CoCoD: the mean of a round arrives during the next one, which nobody waits for."""

from __future__ import annotations

from dataclasses import dataclass

from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.averaging import Averaging, Pace
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.replica import Flats, Replica
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class CoCoD:
    """Average the parameters every so many steps, while training goes on (overlap local SGD).

    Each rank's own steps of the meantime are added to the mean when it arrives. every: steps of a
    round, in which an exchange is hidden if it takes no longer. delay: steps until the mean is
    used, at most and by default `every`. start: so many first steps average gradients.
    Memory: the parameters three times.

    Source: Shen et al., Faster distributed deep net training: computation and communication
    decoupled SGD (IJCAI 2019).
    """

    every: int = 8
    delay: int | None = None
    start: int = 0

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        if self.delay is not None:
            checks.steps(self, delay=1)
            if self.delay > self.every:
                raise UsageError(
                    f"CoCoD(delay={self.delay}): a mean must have arrived before the "
                    f"next leaves, {self.every} steps later"
                )

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(
            tools,
            Averaging(tools, Pace(self.every), Added, delay=self.delay or self.every),
            self.start,
        )


class Added:
    """What a rank has done since it sent its move comes on top of the mean."""

    levels = False
    keeps = True

    def land(self, replica: Replica, mine: Flats | None) -> None:
        """Put the mean move in the place of this rank's own."""
        assert mine is not None
        replica.advance()
        for kind, flat in replica.arena.flats.items():
            flat.sub_(mine[kind])
        replica.shift(replica.arena.flats, 1.0)

    def finish(self, replica: Replica) -> None:
        """Go on from the mean."""
        replica.settle()
