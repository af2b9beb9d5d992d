"""Finds a job's learning rate schedule that starts again, although the run's rate has fallen.

A checkpoint records the saving job's last rate, and the peak from which that has fallen. When a
new job's rate first stops rising, it is near the last rate if the schedule follows the run, and
near that peak if the schedule has started again.
"""

import math
from typing import Any

TOLERANCE = 0.05  # the distance to the earlier peak, relative to that to the continued rate
BATCH_EXPONENTS = 0, 0.5, 1  # a rate may be scaled with this power of the batch size
RESTARTED = (
    "the learning rate schedule has started again in this job: the rate is back at the peak from "
    "which the run's rate had fallen. A scheduler counts only one job's steps; create "
    "LambdaLR(optimizer, lambda _: f(run.progress)) inside `with run.join(...)`"
)


class ScheduleCheck:
    """Follows the rates of one job, relative to the initial rates of a torch scheduler."""

    def __init__(self) -> None:
        self.loaded: dict[str, float] = {}  # the `record` of the checkpoint, if it has one
        self._own: dict[str, float] = {}
        self._steps = 0
        self._has_peaked = False

    def record(self) -> dict[str, float]:
        """Return what a checkpoint stores. A job that has not trained passes on the loaded one."""
        return self._own or self.loaded

    def note_step(self, groups: list[dict[str, Any]], batch_size: int) -> bool:
        """Note a step with the rates in the optimizer's `groups`; return whether they restart."""
        self._steps += 1
        rate = _relative_rate(groups)
        if rate is None or self._steps == 1:  # a program may set the rate only after a step
            return False
        is_rising = rate > self._own.get("last", -math.inf)
        self._own |= {"last": rate, "batch": batch_size}
        if is_rising:
            self._own["peak"] = rate
            return False
        had_peaked, self._has_peaked = self._has_peaked, True
        return bool(self.loaded) and not had_peaked and self._repeats_peak()

    def _repeats_peak(self) -> bool:
        saved, peak = self.loaded, self._own["peak"]
        ratio = self._own["batch"] / saved["batch"]
        distance = min(abs(peak - saved["last"] * ratio**power) for power in BATCH_EXPONENTS)
        return abs(peak - saved["peak"]) < TOLERANCE * distance


def _relative_rate(groups: list[dict[str, Any]]) -> float | None:
    """Return the sum over the groups; None for a tensor, which may be on a GPU, or for no rate."""
    pairs: list[Any] = [(group.get("lr"), group.get("initial_lr", 1)) for group in groups]
    if not all(isinstance(value, int | float) for pair in pairs for value in pair):
        return None
    return math.fsum(rate / (initial or 1) for rate, initial in pairs)
