"""Frozen fallback: a scheduler that makes a step an epoch, as a sign of how far a program is.

Where a run is continued at the end of an epoch, it tells whether what follows the loop was done,
and makes the step that was left out. One that steps with every batch, or by parts of an epoch, says
nothing. Local.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any


class Pace:
    """Follows `scheduler`, which may be None."""

    _loaded: Sequence[float] = ()  # the learning rates at the resume

    def __init__(self, scheduler: Any = None) -> None:
        # a ChainedScheduler does not count: its first one does
        self._scheduler = scheduler
        self._counts = (
            scheduler
            if hasattr(scheduler, "last_epoch")
            else next(iter(getattr(scheduler, "_schedulers", ())), None)
        )
        self._began: list[Any] | None = None  # where it stood when the last loop began

    @property
    def scheduler(self) -> Any:
        """The scheduler that it follows."""
        return self._scheduler

    def begin(self) -> None:
        """A loop over an epoch begins."""
        self._began = self._stands()

    def rests(self) -> bool:
        """Say whether it has made no step since the last loop began."""
        return self._began == self._stands()

    def is_at(self, epoch: int) -> bool:
        """Say whether it has made a step after each epoch before `epoch`."""
        return getattr(self._counts, "last_epoch", None) == epoch

    def lacks_a_step(self, epoch: int) -> bool:
        """Say whether it has made a step after each epoch before `epoch` but the last.

        One that steps with every batch has made more, or is within an epoch: its T_cur is broken.
        """
        return epoch > 0 and self.is_at(epoch - 1) and getattr(self._counts, "T_cur", 0) % 1 == 0

    def resume(self) -> None:
        """Let torch not warn that the optimizer makes no step before: it did before the save."""
        optimizer = getattr(self._counts, "optimizer", None)
        if optimizer is not None:
            optimizer._opt_called = True
        self._loaded = [float(group["lr"]) for group in self._groups()]

    def catch_up(self) -> None:
        """Make the step that was left out, unless that goes by a loss, which nobody knows.

        A learning rate that the program has set since `resume` stays.
        """
        changed = [
            (group, group["lr"])
            for group, rate in zip(self._groups(), self._loaded, strict=False)
            if float(group["lr"]) != rate
        ]
        asked = inspect.signature(self._scheduler.step).parameters.values()
        if all(
            one.default is not one.empty or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
            for one in asked
        ):
            self._scheduler.step()
        for group, rate in changed:
            group["lr"] = rate

    def _groups(self) -> list[dict[str, Any]]:
        return getattr(getattr(self._counts, "optimizer", None), "param_groups", [])

    def _stands(self) -> list[Any]:
        """Return what changes with every step of the scheduler."""
        names = ("last_epoch", "T_cur", "_step_count")
        return [getattr(self._counts, name, None) for name in names]
