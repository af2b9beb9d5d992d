"""Reads the progress of a shared run from its directory."""

import os
import time

from mpitrain.errors import Damaged, UsageError
from mpitrain.shared_run import blocks
from mpitrain.shared_run.decisions import RoundResult
from mpitrain.shared_run.store import SETTINGS, STOPPED, Store

SUBMITTED = "shared-run.submitted"  # marks the directory before the first job starts
TO_CONTINUE = f"to continue, submit again, or remove the run's file {STOPPED!r} and start jobs"


def is_shared_run(path: str) -> bool:
    return any(os.path.exists(os.path.join(path, name)) for name in (SETTINGS, SUBMITTED))


def read(path: str) -> tuple[list[str], list[RoundResult]]:
    """Return the lines of a summary, and the sound verdicts. Raises UsageError."""
    store = Store(path)
    verdicts = []
    damaged = []
    try:
        listing = store.look()
        for number in sorted(map(int, filter(str.isdecimal, store.names("verdicts")))):
            try:
                if verdict := store.verdict(number):
                    verdicts.append(verdict)
            except Damaged as error:
                damaged.append(f"{error}; its samples show as lost")
        settings = store.read(SETTINGS)
        claimed = blocks.claimed(store)
    except (OSError, Damaged) as error:
        raise UsageError(f"cannot read the shared run: {error}") from None
    state = f"stopped; {TO_CONTINUE}" if listing.stopped else "unfinished"
    lines = [f"state     {'finished' if listing.finished else state}"]
    if not (verdicts and settings):
        return [*lines, "progress  no round yet", *damaged], []
    last, total = verdicts[-1], settings["samples"]
    lost = claimed - sum(end - start for verdict in verdicts for start, end in verdict.ranges)
    first = verdicts[0]  # earlier samples are inherited, or their verdicts are purged
    lost -= first.samples - sum(work["samples"] for work in first.counted.values())
    lines += [
        f"progress  {last.samples:,} of {total:,} samples ({min(last.samples / total, 1):.1%})",
        f"rounds    {last.round + 1}, the last on {time.ctime(last.time)}",
        f"saved     step {max(listing.states, default=0)}",
        f"members   {', '.join(sorted(listing.members)) or 'none'}",
        f"lost      {max(lost, 0):,} samples of killed jobs and left-out deltas"
        + ("" if listing.finished else ", or still in use"),
    ]
    return lines + damaged, verdicts
