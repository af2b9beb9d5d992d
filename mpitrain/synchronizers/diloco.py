"""DiLoCo: local steps, then an outer optimizer step on the mean parameter delta."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

import torch

from mpitrain.compressors import ResidualBuffer
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.replica import Flats, Replica
from mpitrain.synchronizers.rounds import Rounds, Tools


@dataclass(frozen=True)
class DiLoCo:
    """Take many local steps, then an outer SGD step along the mean parameter delta.

    `lr=1, momentum=0` is LocalSGD. `lr=1, nesterov=False` is SlowMo with `momentum=0.5`, and BMUF
    with `momentum=1 - 1/ranks`. A single rank also takes the outer step. Memory: three times the
    parameters. Sources: Douillard et al., DiLoCo (arXiv 2311.08105); Streaming DiLoCo (2501.18512).

    Args:
        every: Steps per round. Lower it if the losses of the ranks diverge.
        lr: Outer learning rate. Lower it if the loss jumps after a round.
        momentum: Outer momentum.
        nesterov: False for plain momentum.
        start: Initial steps that average gradients.
        fragments: Send the parameters in this many parts, spread over the round, to lower the peak
            bandwidth (Streaming DiLoCo). It must divide `every`.
        delay: Steps that training continues while a fragment is in flight.
        mixing: With `delay`, the fraction of its own parameters that each rank keeps.
        between: "nodes" averages gradients within each node in every step; see `LocalSGD`.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.DiLoCo(every=100))`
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
        checks.in_range(self, lr=(0, inf), momentum=(0, 1), mixing=(0, 1))
        interval, rest = divmod(self.every, self.fragments)
        if rest:
            example = (interval + 1) * self.fragments
            advice = f"give a multiple of fragments={self.fragments}, such as {example}"
            raise checks.option_error(self, "every", advice)
        if self.delay and self.delay >= interval:
            advice = f"give less than {interval}, the steps until the next fragment is sent"
            raise checks.option_error(self, "delay", advice)
        if self.mixing and not self.delay:
            advice = "it applies to the steps made during the delay; give delay, too, such as 1"
            raise checks.option_error(self, "mixing", advice)

    @property
    def keeps(self) -> tuple[str, ...]:
        return ("moves", "outer momentum") if self.momentum else ("moves",)

    def rounds(self, tools: Tools) -> Rounds:
        outer = partial(OuterSGD, self.lr, self.momentum, self.nesterov, self.mixing, tools.keep)
        method = Averaging(tools, Period(self.every), outer, self.fragments, self.delay)
        return LocalRounds(tools, method, self.start)


class OuterSGD(OuterUpdate):
    """For the mean delta d: v = momentum * v + d, and the step is lr * (d + momentum * v)."""

    def __init__(
        self,
        lr: float,
        momentum: float,
        nesterov: bool,
        mixing: float,
        keep: Callable[[str, ResidualBuffer], None],
    ) -> None:
        self._lr, self._momentum, self._nesterov, self._mixing = lr, momentum, nesterov, mixing
        self._velocity = ResidualBuffer(lambda kind: kind != "flags")
        if momentum:
            keep("outer momentum", self._velocity)

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        self._compute_step(replica)
        replica.apply_delta(self._mixing)

    def finish(self, replica: Replica) -> None:
        self._compute_step(replica)
        replica.apply_delta()

    @torch.no_grad()
    def _compute_step(self, replica: Replica) -> None:
        slots = zip(replica.arena.slots, replica.params, strict=True)
        frozen = [(slot.view, slot.view.clone()) for slot, p in slots if not p.requires_grad]
        if self._momentum:
            self._velocity.begin(replica.arena, False)
        for kind, delta in replica.flats.items():
            if self._momentum and kind != "flags":
                previous, velocity = self._velocity.spans(kind, delta)
                torch.add(delta, previous, alpha=self._momentum, out=velocity)
                if self._nesterov:
                    delta.add_(velocity, alpha=self._momentum)
                else:
                    delta.copy_(velocity)
            if self._lr != 1:
                delta.mul_(self._lr)
        for view, mean in frozen:  # momentum must not move frozen parameters
            view.copy_(mean)
        self._velocity.commit()
