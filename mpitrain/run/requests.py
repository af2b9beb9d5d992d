"""Polls `should_stop` for a run: in every step, or in every few if they are short.

The same all-reduce brings the requests to save and to look for a divergence. Its answer is read
one step after it has started, so a rank waits only for ranks that are a whole step behind.
"""

import time
from collections.abc import Callable

import torch

from mpitrain.comm.stopping import begin_training
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.utils.protocols import Group

MOST_STEPS = 8  # between two polls; it bounds the steps until a divergence is noticed
SHORT_SECONDS = 0.05  # between two polls; then they become half as frequent
LONG_SECONDS = 0.2  # then each step polls again


class Requests:
    """The polls of one loop or evaluation. All calls are collective.

    Args:
        earlier: Of the same run. A request that it has got, but not passed on, still holds.

    Attributes:
        is_stopping: Whether the ranks have agreed to stop.
    """

    def __init__(self, comm: Group, earlier: Requests | None) -> None:
        self.ending: Ending = begin_training(comm, earlier.ending if earlier else None)
        self.is_stopping = False
        self._comm = comm
        self._stopping_since = 0.0
        self._awaits_answer = False
        self.expect_other_steps()

    def expect_other_steps(self) -> None:
        """Poll in each step again, because the next ones may be longer. Local."""
        self._period = self._countdown = 1

    def poll(self, before_sending: Callable[[], None] = lambda: None) -> bool:
        """Call it after each step. Return whether an answer may have come."""
        if self.is_stopping:
            return False
        self._countdown -= 1
        if self._countdown:
            if not self._awaits_answer:
                return False
            self.is_stopping, self._awaits_answer = self.ending.read_answer(), False
        else:
            before_sending()
            self.is_stopping, self._awaits_answer = self.ending.should_stop(), True
            self._countdown = self._period = self._next_period()
        self._stopping_since = time.monotonic()
        return True

    def _next_period(self) -> int:
        seconds = self.ending.exchange.call_seconds  # the same on all ranks
        if seconds > LONG_SECONDS:
            return 1
        return min(2 * self._period, MOST_STEPS) if seconds < SHORT_SECONDS else self._period

    def has_stop_waited(self, seconds: float) -> bool:
        """Return whether the ranks agreed to stop longer ago than that, by any rank's clock."""
        if not self.is_stopping:
            return False
        waited = torch.tensor([time.monotonic() - self._stopping_since], device="cpu")
        return bool(self._comm.all_reduce(waited, "max").item() >= seconds)
