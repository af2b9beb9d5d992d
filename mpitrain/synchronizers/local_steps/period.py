"""The length of a round of local steps, which may change with the time, the loss or the network."""

from collections.abc import Callable
from math import ceil, isfinite, sqrt
from typing import Any

from mpitrain.synchronizers.local_steps.rank_status import Summary

TIMING_ROUNDS = 3  # the first exchange includes setup, and the third round reports the second


class Period:
    """The number of steps per round, `every`. The arguments are those of `LocalSGD`."""

    def __init__(
        self,
        every: int,
        grow: int = 0,
        waiting: float | None = None,
        loss: Callable[[], float] | None = None,
    ) -> None:
        self.every = every
        self._initial = every
        self._grow = grow
        self._waiting = waiting
        self._follows_loss = loss is not None
        self._rounds = 0
        self._first_loss = 0.0

    @property
    def needs_times(self) -> bool:
        return self._waiting is not None and self._rounds < TIMING_ROUNDS

    def end_round(self, summary: Summary) -> None:
        self._rounds += 1
        self.every += self._grow
        if self._follows_loss:
            loss = summary.loss
            if self._rounds == 1:
                self._first_loss = loss
            if isfinite(loss):
                self.every = period_from_loss(self._initial, self._first_loss, loss)
        if self._waiting is not None and self._rounds == TIMING_ROUNDS:
            exchange, step = summary.exchange_seconds, summary.step_seconds
            self.every = period_from_timing(exchange, step, self._waiting)

    def state_dict(self) -> dict[str, Any]:
        return {"every": self.every, "rounds": self._rounds, "loss": self._first_loss}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._grow or self._waiting is not None or self._follows_loss:
            self.every = state.get("every", self.every)
            self._rounds = state.get("rounds", self._rounds)
            self._first_loss = state.get("loss", self._first_loss)


def period_from_loss(initial: int, first_loss: float, loss: float) -> int:
    """Return AdaComm's period: 16 steps become 8 when the loss falls from 4 to 1."""
    if first_loss <= 0 or loss <= 0:
        return initial
    return max(1, min(initial, ceil(sqrt(loss / first_loss) * initial)))


def period_from_timing(exchange: float, step: float, waiting: float) -> int:
    """Return the period at which exchanges take the fraction `waiting`; times are in seconds."""
    return max(1, ceil(exchange / max(step, 1e-9) * (1 - waiting) / waiting - 1e-9))
