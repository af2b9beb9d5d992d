"""Decides when a run saves, and saves and loads its parts."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from mpitrain.checkpoint.checkpoints import Checkpoints
from mpitrain.optim.lookup import method_of
from mpitrain.optim.method.method import Method
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.runtime.preemption import timing
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.utils import registered_methods
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import mark_stepped

METHOD_STEPS = 200  # between two saves by the clock, if a save changes the method's state


@dataclass(frozen=True)
class Intervals:
    """In steps. With None, saves follow the clock, and there are no snapshots."""

    save: int | None
    snapshot: int | None


def find_methods(optimizers: Sequence[Any]) -> list[Method]:
    """Return the methods that train the parameters of `optimizers` at present. Local."""
    methods = []
    for optimizer in optimizers:
        if isinstance(optimizer, DistributedOptimizer):
            methods.append(method_of(optimizer))
        else:
            methods += registered_methods.find(parameters_of(optimizer))
    return list(dict.fromkeys(methods))


class Saves:
    """The checkpoints of one run. `load`, `save` and `snapshot` are collective.

    Attributes:
        step: Of the last load or save.
        is_current: Whether nothing has happened since then.
        is_requested: Whether the ranks have agreed to save at the next chance.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        parts: dict[str, Any],
        optimizers: Sequence[Any],
        intervals: Intervals,
    ) -> None:
        self.checkpoints = checkpoints
        self.parts = parts
        self._optimizers = optimizers
        self._intervals = intervals
        self._note_saved(0)

    def load(self) -> int:
        self._note_saved(self.checkpoints.load(**self.parts))
        for optimizer in self._optimizers if self.step else ():
            mark_stepped(optimizer)  # or torch warns if a resume begins with a scheduler's step
        return self.step

    def save(self, step: int, ending: Ending) -> None:
        with ending.saving(step):
            self.checkpoints.save(step, **self.parts)
        self._note_saved(step)

    def snapshot(self, step: int) -> None:
        self.checkpoints.snapshot(step, **self.parts)
        self.next_snapshot = next_multiple(step, self._intervals.snapshot)

    def _note_saved(self, step: int) -> None:
        self.step = step
        self.is_current, self.is_requested, self._has_asked = True, False, False
        self.next_save = next_multiple(step, self._intervals.save)
        self.next_snapshot = next_multiple(step, self._intervals.snapshot)

    def ask_by_clock(self, step: int, ending: Ending) -> None:
        """Ask all ranks to save if this rank's clock says so. Local."""
        if self._intervals.save or self._has_asked:
            return
        seconds = ending.unsaved_seconds
        if seconds < timing.MIN_INTERVAL or seconds < ending.interval:
            return
        is_early = step - self.step < METHOD_STEPS and seconds < timing.MAX_INTERVAL
        if not (is_early and self.changes_training):
            ending.exchange.asks_to_save = self._has_asked = True

    @property
    def changes_training(self) -> bool:
        """Whether a save averages residuals or optimizer state."""
        return any(method.needs_steps for method in find_methods(self._optimizers))

    @property
    def is_between_rounds(self) -> bool:
        return all(method.is_between_rounds for method in find_methods(self._optimizers))


def next_multiple(step: int, every: int | None) -> float:
    """Return the first multiple of `every` above `step`; infinity for None."""
    return float("inf") if every is None else (step // every + 1) * every
