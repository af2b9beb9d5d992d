"""Keeps the learning rate right when a loop without `Sampler.epochs` resumes, or warns.

Such a resume skips the code between the save and the top of the epoch, and runs that top again.
The tracker counts the scheduler's steps against the batches, and a save stores what is missing:

    STEP    The scheduler has stepped once after each epoch but the last. The step is made up.
    NEXT    The end of an epoch may not have run, and may have changed the rate in any way.
    LATE    The scheduler steps every n batches, and the save came before a step that was due.

Each warns at the first batch, unless the program has stepped the scheduler itself by then. STEP
does too, because a scheduler that steps less often than once an epoch can have the same count.
"""

import copy
import enum
import inspect
from typing import Any

from mpitrain.errors import ResultWarning
from mpitrain.utils import torch_compat
from mpitrain.utils.user_code import warn

EXPLICIT = (
    "loop with `for epoch in sampler.epochs(n):` and `for index, batch in sampler.batches(loader):`"
)


class Then(enum.StrEnum):
    """What a resume does first. The values are stored in the Sampler's state, under "then"."""

    NOTHING = ""
    FOLLOW = "follow"  # an empty loop, and the code below it; `Sampler.epochs` saves this
    STEP = "step"
    NEXT = "next"
    LATE = "late"


class SchedulerTracker:
    """Follows a scheduler, or None. Only `rank` 0 warns."""

    # The defaults are for older pickles too.
    due = Then.NOTHING  # what the next batch has to do about the loaded state
    steps_inside = False  # whether it has stepped between two batches of a loop, in any start
    _rank = 0
    _scheduler: Any = None
    _counts: Any = None  # the scheduler, or the part of it that has the counters
    _began: object = None  # its counters when the latest loop began
    _seen: object = None  # and at the latest batch
    _waited: int | None = None  # batches since it stepped; None until a step was seen
    _period = 0  # the most batches between two steps
    _loaded_position: tuple[float, float] = (0, 0)
    _loaded_rates: tuple[float, ...] = ()
    _top: object = None  # the schedule before the top of the resumed epoch

    def __init__(self, rank: int) -> None:
        self._rank = rank

    def follow(self, scheduler: Any) -> None:
        self._scheduler = self._counts = scheduler
        if not hasattr(scheduler, "last_epoch"):  # a ChainedScheduler leaves counting to its parts
            self._counts = next(iter(torch_compat.chained_schedulers(scheduler)), None)

    # -- while the program trains ----------------------------------------------------------------

    def begin_loop(self) -> None:
        self._began = self._counters()

    def note_batch(self, is_first: bool) -> None:
        """Note that the loop has received a batch, which may be its first."""
        seen, self._seen = self._seen, self._counters()
        if seen is None or seen == self._seen:
            if self._waited is not None:
                self._waited += 1
            return
        self.steps_inside |= not is_first
        if self._waited is None:
            self._check_direction()
        else:
            self._period = max(self._period, self._waited)
        self._waited = 1

    def judge_within_epoch(self) -> Then:
        """Return what a resume from the present batch would miss."""
        is_due = self.steps_inside and self._waited == self._period
        return Then.LATE if is_due and self._seen == self._counters() else Then.NOTHING

    def judge_end_of_epoch(self, next_epoch: int, has_loop_ended: bool) -> Then:
        """Return what a resume at the start of `next_epoch` would miss."""
        if self.steps_inside:
            return self.judge_within_epoch() if has_loop_ended else Then.NEXT
        has_stepped = self._began != self._counters()
        if not has_stepped and self.lacks_a_step(next_epoch):
            return Then.STEP
        return Then.NOTHING if has_loop_ended or has_stepped else Then.NEXT

    def may_pass_for_epochs(self, epoch: int) -> bool:
        """Return whether it steps within loops, but so seldom that its count does not show it."""
        return self.steps_inside and not self._is_ahead_of(epoch)

    def lacks_a_step(self, epoch: int) -> bool:
        """Return whether it has made a step after each epoch before `epoch` but the last."""
        last_epoch, cycle_position = self._position()
        counts_epochs = self._counts is not None and cycle_position % 1 == 0
        return counts_epochs and epoch > 0 and last_epoch == epoch - 1

    # -- in a resume, in the order of the calls --------------------------------------------------

    def load(self, epoch: int, may_pass_for_epochs: bool) -> None:
        """Note the scheduler as a checkpoint of `epoch` has restored it."""
        self.due = Then.NOTHING
        self.steps_inside = may_pass_for_epochs or self._is_ahead_of(epoch)
        self._seen = self._waited = self._top = None
        self._loaded_position, self._loaded_rates = self._position(), self._rates()

    def mark_stepped(self) -> None:
        """Silence torch's warning about the order of steps: the optimizer stepped before a save."""
        if self._groups():
            torch_compat.mark_stepped(self._counts.optimizer)

    def note_top(self, schedule: object) -> None:
        """Note the `schedule` of a `TrainingState` when the program first asks for the epoch."""
        if self._top is None:
            self._top = schedule

    def check_top(self, epoch: int, schedule: object) -> None:
        """Warn if the top of an epoch that resumes in its middle has changed the rate again."""
        has_changed = self._top is not None and self._top != schedule
        if (has_changed or self._has_moved()) and not self.steps_inside:
            self._warn(
                f"resuming within epoch {epoch}, the code above the batch loop has changed the "
                "learning rate or stepped the scheduler a second time"
            )

    def settle(self, epoch: int) -> None:
        """Do what is `due`, before the first batch of a resume."""
        due, self.due = self.due, Then.NOTHING
        if self._has_moved():
            return
        skipped = f"the resume has skipped the end of epoch {epoch - 1}"
        if due is Then.LATE:
            self._warn(
                "the checkpoint was saved before a step of the scheduler, which is now missing",
                remedy="save after scheduler.step()",
            )
        elif due is Then.NEXT or not self.lacks_a_step(epoch):
            self._warn(f"{skipped}, unless it ran before the save, with any change of the rate")
        elif _needs_arguments(self._scheduler.step):
            self._warn(f"{skipped}, and the step of its {type(self._scheduler).__name__} is lost")
        else:
            self._make_up_step()
            self._warn(
                f"{skipped}, and has called scheduler.step() in its place. The learning rate is "
                "right only if that is how the program changes it after every epoch"
            )

    def _make_up_step(self) -> None:
        """Step the scheduler. A rate that the program has set since the load stays."""
        own_rates = [
            (group, copy.deepcopy(group["lr"]))  # a step changes a tensor in place
            for group, loaded in zip(self._groups(), self._loaded_rates, strict=False)
            if float(group["lr"]) != loaded
        ]
        self._scheduler.step()
        for group, rate in own_rates:
            group["lr"] = rate
        self.begin_loop()

    def _check_direction(self) -> None:
        """Warn if the first step after a resume was told a position that lies before the save."""
        if self._position() < self._loaded_position:
            self._warn(
                "the scheduler has gone back since the resume, as it does if its argument comes "
                "from enumerate(), which counts from 0 again"
            )

    def _warn(self, text: str, remedy: str = EXPLICIT) -> None:
        if self._rank == 0:
            warn(f"{text}. To resume exactly, {remedy}", ResultWarning)

    # -- the scheduler's values ------------------------------------------------------------------

    def _is_ahead_of(self, epoch: int) -> bool:
        """Return whether it has made more steps than one at the top of each epoch would give."""
        return self._position()[0] > epoch + 1

    def _has_moved(self) -> bool:
        return self._position() != self._loaded_position

    def _position(self) -> tuple[float, float]:
        """Return `last_epoch`, and `T_cur`, which counts fractions of an epoch in warm restarts."""
        return getattr(self._counts, "last_epoch", 0), getattr(self._counts, "T_cur", 0)

    def _counters(self) -> object:
        """Return a value that changes with every step, also with one to the same position."""
        counts = self._counts
        return (
            getattr(counts, "last_epoch", 0),
            getattr(counts, "T_cur", 0),
            getattr(counts, "_step_count", 0),
        )

    def _groups(self) -> list[dict[str, Any]]:
        optimizer = getattr(self._counts, "optimizer", None)
        return [] if optimizer is None else list(optimizer.param_groups)

    def _rates(self) -> tuple[float, ...]:
        return tuple(float(group["lr"]) for group in self._groups())


def _needs_arguments(function: Any) -> bool:
    try:
        inspect.signature(function).bind()
    except TypeError:
        return True
    return False
