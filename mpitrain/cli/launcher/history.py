"""Reads attempts.jsonl as one entry per attempt, and finds out which steps an attempt has made."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.cli.launcher import layout, why
from mpitrain.runtime import attempts, records

STEP_KEYS = ("from_step", "first_step", "first_time", "last_step", "last_time")
LOST = "the launcher was lost"
UNRECORDED = "its end was not recorded"


class Entry(NamedTuple):
    """One attempt. Times are Unix time."""

    job: str
    number: int
    ranks: int
    start: float
    end: float  # without a recorded end, when a rank was last seen
    cause: str  # of its failure; '' if it has ended regularly, or not yet
    steps: Mapping[str, float]  # see `runtime.steps.sample`
    is_open: bool = False  # it still runs, or was lost and nothing has followed


def read(run_dir: str | Path, live: bool = False) -> list[Entry]:
    """Return the attempts, oldest first. With `live`, an open one has what its ranks last left."""
    entries: list[Entry] = []
    for event in filter(_is_well_formed, attempts.history(run_dir)):
        if event.get("event") == "start":
            if entries and entries[-1].is_open:
                entries[-1] = entries[-1]._replace(cause=UNRECORDED, is_open=False)
            entries.append(_open_entry(event))
        elif entries:
            entries[-1] = _apply_event(entries[-1], event)
    if live and entries and entries[-1].is_open:
        entries[-1] = _add_live_progress(entries[-1], run_dir)
    return entries


def _is_well_formed(event: Mapping[str, Any]) -> bool:
    names_attempt = isinstance(event.get("job"), str) and isinstance(event.get("attempt"), int)
    return names_attempt and _is_number(event.get("time"))


def _open_entry(start: Mapping[str, Any]) -> Entry:
    """Return the attempt that a "start" event begins."""
    return Entry(
        job=start["job"],
        number=start["attempt"],
        ranks=start["ranks"] if isinstance(start.get("ranks"), int) else 0,
        start=start["time"],
        end=start["time"],
        cause="",
        steps={},
        is_open=True,
    )


def _apply_event(entry: Entry, event: Mapping[str, Any]) -> Entry:
    """Return `entry` with what `event` says of it: its first "end", or nodes "left-out"."""
    if (event["job"], event["attempt"]) != (entry.job, entry.number):
        return entry
    if event.get("event") == "end" and entry.is_open:
        return entry._replace(
            end=max(event["time"], entry.start),
            cause=_on_one_line(str(event.get("cause") or "")),
            steps=_checked(event),
            is_open=False,
        )
    if event.get("event") == "left-out":
        nodes = event["nodes"] if isinstance(event.get("nodes"), list) else []
        names = _on_one_line(layout.abbreviate(list(map(str, nodes))))
        return entry._replace(cause=f"{entry.cause}; left out: {names}")
    return entry


def _add_live_progress(entry: Entry, run_dir: str | Path) -> Entry:
    """Return the open `entry` with the steps of its ranks, and the time when one was last seen."""
    pages = why.pages(run_dir)
    steps = read_steps(run_dir, pages, records.failures(run_dir))
    times = [entry.start, steps.get("last_time", 0), *(page["time"] for page in pages.values())]
    return entry._replace(end=max(times), steps=steps)


def _on_one_line(text: str) -> str:
    return " ".join(text.split())


def restarted(entries: Sequence[Entry]) -> list[Entry]:
    """Return the attempts that were followed by another of the same launch."""
    return [entry for entry, following in pairwise(entries) if entry.job == following.job]


def read_steps(
    run_dir: str | Path, pages: Mapping[int, Any], failures: Mapping[int, records.Failure]
) -> dict[str, float]:
    """Return `steps.sample` of the current attempt, from the rank that is known to be furthest."""
    samples = [
        records.steps_at_end(run_dir, 0),
        *(failure.steps for failure in failures.values()),
        *(page.get("steps") for page in pages.values()),
    ]
    return max(map(_checked, samples), key=lambda steps: (len(steps), steps.get("last_step", 0)))


def end_lost_attempt(run_dir: Path) -> None:
    """Record the end of an attempt whose launcher was lost, while its status pages still exist."""
    entries = read(run_dir, live=True)
    if entries and (last := entries[-1]).is_open:
        details = {"time": round(last.end, 3), "job": last.job, "attempt": last.number}
        attempts.record(run_dir, "end", **details, code=None, cause=LOST, **last.steps)


def _checked(sample: object) -> dict[str, float]:
    """Return all of STEP_KEYS, or only `from_step`, or nothing."""
    for keys in (STEP_KEYS, STEP_KEYS[:1]):
        if isinstance(sample, dict) and all(_is_number(sample.get(key)) for key in keys):
            return {key: sample[key] for key in keys}
    return {}


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and abs(value) < 1e18  # false for NaN too
