"""Warns if a job's learning rate schedule starts again, although the run's rate has fallen.

A checkpoint records at which of its own steps the saving job had its highest rate, and its last
rate. A schedule that follows the run does not return to that rate at the same step of a later job.
"""

import math
from typing import Any

from mpitrain.shared_run.member import LOG
from mpitrain.utils.log import log_result

TOLERANCE = 1e-6  # of the fall of the rate


class ScheduleCheck:
    """Follows the rates of one job, relative to the initial rates of a torch scheduler."""

    def __init__(self) -> None:
        self.loaded: dict[str, float] = {}  # the `record` of the checkpoint, if it has one
        self._own: dict[str, float] = {}
        self._steps = 0

    def record(self) -> dict[str, float]:
        """Return what a checkpoint stores. A job that has not trained passes on the loaded one."""
        return self._own or self.loaded

    def note_step(self, groups: list[dict[str, Any]], batch_size: int, progress: float) -> None:
        """Note a step with the rates in the optimizer's `groups`. Local."""
        self._steps += 1
        rate = _relative_rate(groups)
        if rate is None or self._steps == 1:  # a program may set the rate only after a step
            return
        if rate > self._own.get("peak", -math.inf):
            self._own = {"peak": rate, "peak step": self._steps}
        self._own |= {"last": rate, "batch": batch_size}
        if self._steps == self.loaded.get("peak step") and self._repeats_peak(rate, batch_size):
            log_result(
                LOG,
                "the learning rate schedule has started again in this job: at %.0f %% of the run, "
                "the rate is back at its earlier peak. A scheduler counts only one job's steps; "
                "create LambdaLR(optimizer, lambda _: f(run.progress)) inside `with run.join(...)`",
                100 * progress,
            )

    def _repeats_peak(self, rate: float, batch_size: int) -> bool:
        saved = self.loaded
        scale = max(1, batch_size / saved["batch"])  # a larger batch may have a higher rate
        fall = saved["peak"] - saved["last"] * scale
        has_fallen = fall > TOLERANCE * saved["peak"]
        return has_fallen and abs(rate - saved["peak"]) <= TOLERANCE * fall


def _relative_rate(groups: list[dict[str, Any]]) -> float | None:
    """Return the sum over the groups; None for a tensor, which may be on a GPU, or for no rate."""
    pairs: list[Any] = [(group.get("lr"), group.get("initial_lr", 1)) for group in groups]
    if not all(isinstance(value, int | float) for pair in pairs for value in pair):
        return None
    return math.fsum(rate / (initial or 1) for rate, initial in pairs)
