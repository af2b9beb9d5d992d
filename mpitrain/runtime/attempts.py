"""The attempts of `mpitrain launch --max-restarts`: which one is current, and their history.

Two files in the run directory, both written by the launcher only:

    attempt          the id (MPITRAIN_LAUNCH) of the current attempt
    attempts.jsonl   one JSON object per line, appended across requeues

Every line has `event`, `time` (Unix time), `job` (MPITRAIN_JOB_ID) and `attempt` (0, 1, ...).
A `start` adds `ranks`. An `end` adds `code`, and after a failure `cause`, `rank` and `host`; the
last two are null if no rank can be named. It also has the keys of `steps.sample` that are known.
If the launcher was lost, the next one writes the `end`, with `code` null and the time at which a
rank was last seen. A `left-out` may follow an `end`: it adds the `nodes` that only the cleanup has
found to be lost. Readers must ignore keys and events they do not know.
"""

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.utils import filesystem

CURRENT, HISTORY = "attempt", "attempts.jsonl"
MAX_ID = 256  # bytes


class Attempt(NamedTuple):
    """One start of the ranks."""

    run_dir: str
    id: str
    number: int  # of restarts before it

    def make_current(self) -> None:
        """Supersede all earlier attempts. Raises OSError."""
        filesystem.replace_file(Path(self.run_dir, CURRENT), self.id.encode(), durable=True)

    def is_superseded(self) -> bool:
        """Return True if the launcher has given up this attempt for another."""
        filesystem.LookupCache(self.run_dir).refresh()
        try:
            current = filesystem.read_file(Path(self.run_dir, CURRENT), MAX_ID)
        except OSError:  # a removed run directory must not stop all saves
            return False
        return current != self.id.encode()


own: Attempt | None = None  # of this process, if it is a rank; set by `mpitrain.start`


def is_obsolete_rank() -> bool:
    """Return True in a rank of a superseded attempt, which must leave the run directory alone."""
    return own is not None and own.is_superseded()


def state_folder(run_dir: str | Path, job: str) -> Path:
    """Return where the ranks keep what only later attempts need. The launcher removes it."""
    return Path(run_dir, f"restart-state-{job}")


def record(run_dir: str | Path, event: str, **details: Any) -> None:
    """Append a line to the history. A full disk does not end the job."""
    line = json.dumps({"event": event, "time": round(time.time(), 3), **details}).encode() + b"\n"
    path = Path(run_dir, HISTORY)
    with contextlib.suppress(OSError), open(path, "a+b", opener=filesystem.open_regular) as file:
        size = os.fstat(file.fileno()).st_size
        is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write(b"\n" * is_torn + line)


def history(run_dir: str | Path) -> list[dict[str, Any]]:
    """Return the complete lines of the history, oldest first."""
    try:
        lines = filesystem.read_file(Path(run_dir, HISTORY)).splitlines()
    except OSError:
        return []
    events = []
    for line in lines:
        with contextlib.suppress(ValueError, RecursionError):
            events.append(json.loads(line))
    return [event for event in events if isinstance(event, dict)]
