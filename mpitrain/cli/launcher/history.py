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
    for event in attempts.history(run_dir):
        job, number, time = event.get("job"), event.get("attempt"), event.get("time", "")
        if not (isinstance(job, str) and isinstance(number, int) and _is_number(time)):
            continue
        last = entries[-1] if entries and entries[-1].is_open else None
        if event.get("event") == "start":
            if last:
                entries[-1] = last._replace(cause=UNRECORDED, is_open=False)
            ranks = event["ranks"] if isinstance(event.get("ranks"), int) else 0
            entries.append(Entry(job, number, ranks, time, time, "", {}, True))
        elif event.get("event") == "end" and last and (last.job, last.number) == (job, number):
            cause = " ".join(str(event.get("cause") or "").split())
            entries[-1] = last._replace(
                end=max(time, last.start), cause=cause, steps=_checked(event), is_open=False
            )
        elif event.get("event") == "left-out" and entries and entries[-1][:2] == (job, number):
            nodes = event["nodes"] if isinstance(event.get("nodes"), list) else []
            names = " ".join(layout.abbreviate(list(map(str, nodes))).split())
            entries[-1] = entries[-1]._replace(cause=f"{entries[-1].cause}; left out: {names}")
    if live and entries and entries[-1].is_open:
        pages = why.pages(run_dir)
        steps = read_steps(run_dir, pages, records.failures(run_dir))
        times = [entries[-1].start, steps.get("last_time", 0), *(p["time"] for p in pages.values())]
        entries[-1] = entries[-1]._replace(end=max(times), steps=steps)
    return entries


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
