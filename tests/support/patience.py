"""Tests and time: the machine may be so busy that a thread or a process comes seconds late.

Wait for the state itself, with `until`. What must not happen, order by its cause. What measures
time is given a Clock.
"""

import time
from collections.abc import Callable

PATIENCE = 100  # seconds; a test that takes 120 ends its process


def until(reached: Callable[[], object]) -> None:
    """Return once `reached()` is true."""
    deadline = time.monotonic() + PATIENCE
    while not reached():
        assert time.monotonic() < deadline, "what was waited for has not come"
        time.sleep(0.001)


class Clock:
    """Stands for the module `time`: only what sleeps takes time."""

    def __init__(self) -> None:
        self.now = 1000.0

    def perf_counter(self) -> float:
        """Return the seconds since some moment."""
        return self.now

    monotonic = perf_counter

    def sleep(self, seconds: float) -> None:
        """Let so many seconds pass."""
        self.now += seconds
