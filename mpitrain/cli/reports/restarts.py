"""Describes the attempts of a run, and divides its time as docs/stopping.md defines."""

import time
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from mpitrain.cli.common.format import format_table
from mpitrain.cli.launcher.history import LOST, UNRECORDED, Entry, restarted
from mpitrain.runtime.progress import duration

SHOWN = 20  # attempts, the newest
LABELS = ("training", "start-up", "lost steps", "detection and clean-up", "unknown")
UNKNOWN = (
    "unknown: attempts in which too few steps were seen; a program reports its steps through "
    "mt.Checkpoints or mt.note_step(step)"
)


class Split(NamedTuple):
    """Seconds, in the order of LABELS."""

    training: float = 0.0
    startup: float = 0.0
    lost: float = 0.0
    cleanup: float = 0.0
    unknown: float = 0.0


def describe(entries: Sequence[Entry], saved: int, now: float) -> list[str]:
    """Return the report's lines on the attempts. `saved` is the newest saved step, or 0."""
    if not entries:
        return []
    count = len(restarted(entries))
    launches = len({entry.job for entry in entries})
    title = f"{count} restart{'s' * (count != 1)}" + f" in {launches} launches" * (launches > 1)
    rows = [
        (
            number,
            format_date(entry.start),
            format_seconds(entry.end - entry.start) if entry.end > entry.start else "?",
            entry.ranks,
            _steps(entry),
            _ending(entry, now),
        )
        for number, entry in enumerate(entries)
    ]
    head = "attempt", "started", "lasted", "ranks", "steps", "ended"
    lines = ["", title, format_table([head, *rows[-SHOWN:]], "><>><<")]
    if len(rows) > SHOWN:
        lines.append(f"and {len(rows) - SHOWN} earlier attempts: see attempts.jsonl")
    return lines + _shares(entries, saved)


def _shares(entries: Sequence[Entry], saved: int) -> list[str]:
    parts = split(entries, saved)
    if not (total := sum(parts)):
        return []
    rows = [
        (label, format_seconds(seconds), f"{100 * seconds / total:.1f} %")
        for label, seconds in zip(LABELS, parts, strict=True)
        if seconds or (label != "unknown" and not parts.unknown)
    ]
    share = f"{'at least ' * bool(parts.unknown)}{100 * parts.training / total:.1f} %"
    if parts.unknown and not parts.training:
        share = "an unknown share"
    lines = ["", f"time spent training: {share} of {format_seconds(total)}", format_table(rows)]
    if queued := sum(max(b.start - a.end, 0) for a, b in pairwise(entries) if a.job != b.job):
        where = "between launches, such as in the queue"
        if any(entry.cause in (LOST, UNRECORDED) for entry in entries):
            where += ", and after the ranks of a lost launcher were last seen"
        lines.append(f"not counted: {format_seconds(queued)} {where}")
    return lines + [UNKNOWN] * bool(parts.unknown)


def split(entries: Sequence[Entry], saved: int = 0) -> Split:
    """Divide the time from each launch's first start to its last end."""
    paces = {entry.ranks: pace for entry in entries if (pace := _pace(entry))}
    gaps = (max(b.start - a.end, 0) for a, b in pairwise(entries) if a.job == b.job)
    parts = [Split(cleanup=sum(gaps))]
    kept = saved if saved and entries[-1].cause else None  # the last step that is not lost
    for entry in reversed(entries):
        parts.append(_split_attempt(entry, _pace(entry) or paces.get(entry.ranks), kept))
        if (resumed := entry.steps.get("from_step")) is not None:
            kept = int(resumed if kept is None else min(kept, resumed))
    return Split(*map(sum, zip(*parts, strict=True)))


def _pace(entry: Entry) -> float | None:
    """Return the mean seconds per step, None if fewer than two steps were seen."""
    steps = entry.steps
    if steps.get("last_step", 0) <= steps.get("first_step", 0):
        return None
    seconds = steps["last_time"] - steps["first_time"]
    return seconds / (steps["last_step"] - steps["first_step"]) if seconds > 0 else None


def _split_attempt(entry: Entry, pace: float | None, kept: int | None) -> Split:
    """Divide one attempt's time. `kept` is the last step that is not lost; None: all are kept."""
    steps, total = entry.steps, entry.end - entry.start
    if "from_step" not in steps:
        return Split(unknown=total)
    first = steps["from_step"]
    if "last_step" not in steps:  # a later attempt may prove that it has made steps unseen
        return Split(unknown=total) if kept is not None and kept > first else Split(startup=total)
    if pace is None:
        return Split(unknown=total)

    def elapsed(step: float) -> float:  # clamped, for the ranks' clocks are not the launcher's
        at = steps["first_time"] + pace * (step - steps["first_step"])
        return min(max(at - entry.start, 0.0), total)

    began = elapsed(first)
    useful = elapsed(steps["last_step"] if kept is None else max(kept, first))
    last = max(elapsed(steps["last_step"]), useful)
    return Split(useful - began, began, last - useful, total - last)


def _steps(entry: Entry) -> str:
    if "last_step" in entry.steps:
        return f"{entry.steps['from_step']} to {entry.steps['last_step']}"
    return f"from {entry.steps['from_step']}" if entry.steps else "?"


def _ending(entry: Entry, now: float) -> str:
    if not entry.is_open:
        return entry.cause or "regularly"
    seen = "last seen" if entry.end > entry.start else "started"
    ago = format_seconds(max(now - entry.end, 0))
    return f"not yet, or the launcher was lost; {seen} {ago} ago"


def format_date(unix_time: float) -> str:
    """Return the local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(max(unix_time, 0), 1e11)))


def format_seconds(seconds: float) -> str:
    """Return "12.3 s", or h:mm:ss from 100 s on."""
    return f"{seconds:.1f} s" if seconds < 100 else duration(seconds)
