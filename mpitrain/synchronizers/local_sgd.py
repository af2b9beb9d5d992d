"""Local SGD: every rank trains by itself for some steps, then all take the mean of the models."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.averaging import Averaging, Pace
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class LocalSGD:
    """Average the parameters every so many steps instead of the gradients in each.

    every: steps between two averages; the ranks send 1/every of the bytes, and wait as much less.
    More steps part the models more, and training needs more samples; 8 is a careful beginning.
    start: so many first steps average gradients, as without it (post-local SGD).
    grow: each round has so many steps more than the one before.
    waiting: choose `every` by time instead: as many steps that exchanges take this share of it, 0.1
    say. The first rounds have `every` steps and are timed.
    loss: a function that returns the last loss: as that falls, rounds get shorter (AdaComm).
    between: "nodes": in each step gradients are averaged among the ranks of a node, and rounds are
    between nodes, for fast machines on a slow network.
    moments: average the optimizer's state, too, every so many rounds; 0: it stays each rank's own.
    A save takes the mean of it anyway.

    Source: Stich, Local SGD converges fast and communicates little (ICLR 2019); Lin et al., Don't
    use large mini-batches, use local SGD (ICLR 2020), for `start`; Spiridonoff et al. (2021) for
    `grow`; Wang and Joshi, Adaptive communication strategies (1810.08313), for `loss`.
    """

    every: int = 8
    start: int = 0
    grow: int = 0
    waiting: float | None = None
    loss: Callable[[], float] | None = field(default=None, repr=False)
    moments: int = 0
    between: str = "ranks"

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0, grow=0, moments=0)
        checks.between_nodes(self)
        if self.waiting is not None:
            checks.between(self, waiting=(0.001, 1))
        if self.loss is not None and not callable(self.loss):
            raise UsageError(
                f"LocalSGD(loss={self.loss!r}): give a function without arguments "
                "that returns the last loss, as a number"
            )
        if (self.grow > 0) + (self.waiting is not None) + (self.loss is not None) > 1:
            raise UsageError(
                "LocalSGD: grow, waiting and loss each choose how long a round is; give one of them"
            )

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        fixed = not self.grow and self.waiting is None
        if self.every == 1 and fixed or checks.one_place(self, tools.comm):
            return EveryStep()
        pace = Pace(self.every, self.grow, self.waiting, self.loss)
        return LocalRounds(
            tools, Averaging(tools, pace, moments=self.moments), self.start, self.loss
        )
