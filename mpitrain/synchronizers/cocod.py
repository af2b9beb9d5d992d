"""CoCoD-SGD: local SGD whose all-reduce overlaps with the next round."""

from dataclasses import dataclass

from mpitrain.synchronizers import checks
from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import Flats, Replica
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class CoCoD:
    """Average the parameters every few steps while training continues (overlap local SGD).

    Each rank adds the steps that it made meanwhile to the mean. Memory: three times the parameters.
    Source: Shen et al., Faster distributed deep net training: computation and communication
    decoupled SGD (IJCAI 2019).

    Args:
        every: Steps per round. An all-reduce that takes no longer than a round is hidden.
        delay: Steps until the mean is applied; at most, and by default, `every`.
        start: Initial steps that average gradients.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.CoCoD(every=8))`
    """

    every: int = 8
    delay: int | None = None
    start: int = 0

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        if self.delay is not None:
            checks.steps(self, delay=1)
            if self.delay > self.every:
                advice = f"give at most {self.every}, the steps until the next all-reduce"
                raise checks.option_error(self, "delay", advice)

    @property
    def background_exchange(self) -> bool:
        return (self.delay or self.every) == 1

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        delay = self.delay or self.every
        method = Averaging(tools, Period(self.every), OverlapUpdate(), delay=delay)
        return LocalRounds(tools, method, self.start)


class OverlapUpdate(OuterUpdate):
    """Replaces this rank's delta by the mean delta, and keeps its later steps."""

    synchronizes, needs_own_delta = False, True

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        replica.advance_anchors()
        for kind, flat in replica.flats.items():
            flat.sub_(own_delta[kind])
        replica.add_to_params(replica.flats, 1.0)
