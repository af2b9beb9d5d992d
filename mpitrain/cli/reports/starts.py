"""Lists the starts in metrics.jsonl, and the time that was lost between them.

A start is a `start` row and the rows up to the next. The time lost after it has two parts:

    pause     from its last row to the next `start` row
    repeats   from there until the next start is back at the furthest step that the run had reached,
              or has ended; between two rows, all steps count as equally long

So no second counts twice, even if several starts in a row fail before that step. Steps after the
last row of a killed start are unknown, and their time is part of the pause. Nothing is lost after
a start that has finished. `restarts` tells the launcher's side: its attempts, and why they failed.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from mpitrain.cli.common.format import format_table
from mpitrain.cli.reports.repeats import Row, flag_obsolete
from mpitrain.cli.reports.restarts import SHOWN, format_date, format_seconds

ENDINGS = {  # by the kind of a row
    "stopped": "stopped",
    "finished": "finished",
    "summary": "finished",
    "diverged": "diverged",
}
LEGEND = "lost: the pause until the next start, plus the time in which that start repeated steps"


@dataclass
class RunStart:
    """One start, as far as its rows have been read. Times are Unix time."""

    ranks: int
    first_step: int
    first_time: float
    step: int  # at which it stands
    step_time: float  # when it got there
    last_time: float  # of its last row
    repeats_until: int  # the furthest step of the earlier starts
    repeated_steps: int = 0
    repeated_seconds: float = 0.0
    end: Row | None = None  # the row that tells how it has ended

    @property
    def ending(self) -> str:
        return "no end recorded" if self.end is None else ENDINGS[self.end["kind"]]

    @property
    def is_finished(self) -> bool:
        return self.ending == "finished"

    def add(self, row: Row) -> None:
        """Take in the next row of this start."""
        kind, step = row["kind"], int(_number(row, "step"))
        self.last_time = _number(row, "time", self.last_time)
        if kind == "step" and step > self.step:
            self.end = None  # a further loop is training
        if kind in ("rollback", "diverged"):  # their `step` is that of the checkpoint
            self._advance(int(_number(row, "bad_step")))
        else:
            self._advance(step)
        if kind == "rollback":
            self.step, self.step_time = step, self.last_time
            self.repeats_until = step  # what it repeats from here on is not due to a restart
            self.end = None
        elif kind in ENDINGS:
            self.end = row

    def _advance(self, step: int) -> None:
        if step <= self.step:
            return
        repeated = max(min(step, self.repeats_until) - self.step, 0)
        seconds_per_step = max(self.last_time - self.step_time, 0) / (step - self.step)
        self.repeated_steps += repeated
        self.repeated_seconds += repeated * seconds_per_step
        self.step, self.step_time = step, self.last_time


class Loss(NamedTuple):
    """What was lost after a start."""

    pause: float  # seconds
    repeated_steps: int
    repeated_seconds: float

    @property
    def seconds(self) -> float:
        return self.pause + self.repeated_seconds


def read_starts(rows: Iterable[Row]) -> list[RunStart]:
    """Return the starts, oldest first. `rows` must include those of undone steps."""
    starts: list[RunStart] = []
    for row, is_obsolete in flag_obsolete(rows):
        if is_obsolete:
            continue
        if row["kind"] == "start":
            starts.append(_begin(row, starts[-1] if starts else None))
        elif starts:
            starts[-1].add(row)
    return starts


def _begin(row: Row, previous: RunStart | None) -> RunStart:
    step, time = int(_number(row, "step")), _number(row, "time")
    furthest = 0
    if previous is not None and not previous.is_finished:
        furthest = max(previous.step, previous.repeats_until)
    return RunStart(
        ranks=int(_number(row, "ranks")),
        first_step=step,
        first_time=time,
        step=step,
        step_time=time,
        last_time=time,
        repeats_until=furthest,
    )


def _number(row: Row, key: str, default: float = 0.0) -> float:
    """A program may write rows of its own, with any fields."""
    value = row.get(key)
    return value if isinstance(value, int | float) and math.isfinite(value) else default


def _find_loss(start: RunStart, following: RunStart) -> Loss | None:
    if start.is_finished:
        return None
    pause = max(following.first_time - start.last_time, 0)  # the clocks of two nodes may differ
    return Loss(pause, following.repeated_steps, following.repeated_seconds)


def describe_starts(starts: Sequence[RunStart]) -> list[str]:
    """Return the report's lines on the starts; none for a single start."""
    if len(starts) < 2:
        return []
    losses = [_find_loss(start, following) for start, following in pairwise(starts)]
    pairs = zip(starts, [*losses, None], strict=True)
    rows = [_table_row(number, start, loss) for number, (start, loss) in enumerate(pairs, 1)]
    head = "start", "began", "ranks", "steps", "ended", "repeated", "lost"
    lines = ["", f"{len(starts)} starts", format_table([head, *rows[-SHOWN:]], "><><<")]
    if (hidden := len(rows) - SHOWN) > 0:
        lines.append(f"and {hidden} earlier start{'s' * (hidden > 1)}, which the total includes")
    if counted := [loss for loss in losses if loss is not None]:
        lines += [LEGEND, _describe_total(counted, starts[-1].last_time - starts[0].first_time)]
    return lines


def _table_row(number: int, start: RunStart, loss: Loss | None) -> tuple[object, ...]:
    steps = f"{start.first_step} to {start.step}"
    lost = ("", "") if loss is None else (loss.repeated_steps, format_seconds(loss.seconds))
    return number, format_date(start.first_time), start.ranks, steps, start.ending, *lost


def _describe_total(losses: Sequence[Loss], elapsed: float) -> str:
    total = Loss(*map(sum, zip(*losses, strict=True)))
    steps = f"{total.repeated_steps} repeated step{'s' * (total.repeated_steps != 1)}"
    return (
        f"lost in total: {format_seconds(total.seconds)} of {format_seconds(max(elapsed, 0))} "
        f"({format_seconds(total.pause)} in pauses, "
        f"{format_seconds(total.repeated_seconds)} for {steps})"
    )
