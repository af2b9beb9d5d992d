"""DiLoCo: local steps, then an outer optimizer that takes the mean move for a gradient."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any

import torch

from mpitrain.compressors import ResidualBuffer
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.averaging import Averaging, Pace
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.replica import Flats, Replica
from mpitrain.synchronizers.rounds import Rounds, Tools


@dataclass(frozen=True)
class DiLoCo:
    """Let ranks train for many steps by themselves, then take an outer step along their mean move.

    every: steps of a round. lr, momentum: of the outer step; a loss that jumps when ranks meet
    means that `lr` is too high, ranks whose losses part that `every` is. nesterov: False for plain
    momentum. start: so many first steps average gradients, as without it.
    fragments: the parameters in so many parts that travel one after the other in each round, so
    that the network is never asked for all at once. delay: training goes on for so many steps while
    they travel; then each rank keeps the share `mixing` of its own parameters (Streaming DiLoCo).

    between: "nodes": in each step gradients are averaged among the ranks of a node, and rounds are
    between nodes, for fast machines on a slow network.

    Settings that have names of their own: DiLoCo(lr=1, momentum=0) is LocalSGD; with lr=1,
    momentum=0.5 and nesterov=False it is SlowMo, and with momentum = 1 - 1/ranks BMUF.
    Memory: the parameters three times. With one rank there is an outer step, too.

    Source: Douillard et al., DiLoCo (2311.08105); Streaming DiLoCo (2501.18512).
    """

    every: int = 100
    lr: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True
    start: int = 0
    fragments: int = 1
    delay: int = 0
    mixing: float = 0.0
    between: str = "ranks"

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0, fragments=1, delay=0)
        checks.between_nodes(self)
        checks.between(self, lr=(0, inf), momentum=(0, 1), mixing=(0, 1))
        if self.every % self.fragments:
            raise UsageError(
                f"DiLoCo(every={self.every}, fragments={self.fragments}): each "
                "fragment has its turn after as many steps, so `every` must be a "
                f"multiple of `fragments`, such as "
                f"{-(-self.every // self.fragments) * self.fragments}"
            )
        if self.delay and self.delay >= self.every // self.fragments:
            raise UsageError(
                f"DiLoCo(delay={self.delay}): a fragment must have arrived before the "
                f"next leaves, {self.every // self.fragments} steps later"
            )
        if self.mixing and not self.delay:
            raise UsageError(
                f"DiLoCo(mixing={self.mixing}): what a rank keeps of its own are the "
                "steps that it made meanwhile; give delay, too, such as 1"
            )

    @property
    def keeps(self) -> tuple[str, ...]:
        """What checkpoints have of it by parameter."""
        return ("moves", "outer momentum") if self.momentum else ("moves",)

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""

        def outer() -> Outer:
            return Outer(self.lr, self.momentum, self.nesterov, self.mixing, tools.keep)

        return LocalRounds(
            tools, Averaging(tools, Pace(self.every), outer, self.fragments, self.delay), self.start
        )


class Outer:
    """The outer optimizer of some parameters: SGD, where the mean move stands for -gradient."""

    levels = True
    keeps = False

    def __init__(
        self,
        lr: float,
        momentum: float,
        nesterov: bool,
        mixing: float,
        keep: Callable[[str, Any], None],
    ) -> None:
        self._lr, self._momentum, self._nesterov = lr, momentum, nesterov
        self._mixing = mixing
        self._velocity = ResidualBuffer(lambda kind: kind != "flags")
        if momentum:
            keep("outer momentum", self._velocity)

    def land(self, replica: Replica, mine: Flats | None) -> None:
        """Step, and go on from there, or from between there and here."""
        self._step(replica)
        replica.settle(self._mixing)

    def finish(self, replica: Replica) -> None:
        """Step, and go on from there."""
        self._step(replica)
        replica.settle()

    @torch.no_grad()
    def _step(self, replica: Replica) -> None:
        """Make an outer step of the mean move m: v = momentum v + m; lr (m + momentum v).

        Parameters that are frozen by now take the mean, and stay there.
        """
        frozen = [(view, view.clone()) for view in replica.frozen()]
        if self._momentum:
            self._velocity.begin(replica.arena, False)
        for kind, move in replica.arena.flats.items():
            if self._momentum and kind != "flags":
                before, velocity = self._velocity.spans(kind, move)
                torch.add(move, before, alpha=self._momentum, out=velocity)
                if self._nesterov:
                    move.add_(velocity, alpha=self._momentum)
                else:
                    move.copy_(velocity)
            if self._lr != 1:
                move.mul_(self._lr)
        for view, mean in frozen:
            view.copy_(mean)
        self._velocity.commit()
