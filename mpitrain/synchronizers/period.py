"""Pace: how many steps a round has, and how many the next one will have.

Fixed; growing by so many from round to round; less as the loss falls (AdaComm); or as many as it
takes for the exchange to cost only so much of the time, which the first rounds tell. What it goes
by comes from the register, so all ranks conclude the same.
"""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, isfinite, sqrt
from typing import Any

from mpitrain.synchronizers.rank_status import Row

PROBES = 3  # rounds: the first exchange sets up what it needs, the next is timed


class Pace:
    """every: steps of the round under way.

    grow: how many more the next one has. waiting: the share of the time that exchanges may take.
    loss: a function that returns the last loss.
    """

    def __init__(
        self,
        every: int,
        grow: int = 0,
        waiting: float | None = None,
        loss: Callable[[], float] | None = None,
    ) -> None:
        self.every = self._first = every
        self.loss = loss
        self._grow, self._waiting = grow, waiting
        self._rounds = 0
        self._loss = 0.0  # at the end of the first round

    def note(self, rows: list[Row]) -> None:
        """A round ends, before which the ranks told this."""
        self._rounds += 1
        self.every += self._grow
        if self.loss is not None:
            loss = sum(row.loss for row in rows) / len(rows)
            if self._rounds == 1:
                self._loss = loss
            if isfinite(loss):
                self.every = by_loss(self._first, self._loss, loss)
        if self._waiting is not None and self._rounds == PROBES:
            # who came last has waited for nobody: its exchange is the shortest
            self.every = by_time(
                min(row.exchange for row in rows), max(row.step for row in rows), self._waiting
            )

    def state(self) -> dict[str, Any]:
        """Return where it stands: plain values."""
        return {"every": self.every, "rounds": self._rounds, "loss": self._loss}

    def load(self, state: dict[str, Any]) -> None:
        """Go on from there, if the rounds are not fixed."""
        if self._grow or self._waiting is not None or self.loss is not None:
            self.every = state.get("every", self.every)
            self._rounds = state.get("rounds", self._rounds)
            self._loss = state.get("loss", self._loss)


def by_loss(first: int, before: float, loss: float) -> int:
    """Return the steps of a round once the loss has gone from `before` to `loss`. Pure.

    >>> by_loss(16, 4.0, 1.0)
    8
    """
    if before <= 0 or loss <= 0:
        return first
    return max(1, min(first, ceil(sqrt(loss / before) * first)))


def by_time(exchange: float, step: float, waiting: float) -> int:
    """Return the steps of a round in which exchanges take the share `waiting` of the time. Pure.

    exchange, step: seconds of each.

    >>> by_time(2.0, 1.0, 0.1)
    18
    """
    return max(1, ceil(exchange / max(step, 1e-9) * (1 - waiting) / waiting - 1e-9))
