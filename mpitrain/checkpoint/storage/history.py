"""Reads `history.jsonl`: who has saved each checkpoint of a directory, and who is about to.

`Directory.record` writes the lines. Each has `time`, `event` and `checkpoint`. These events count:

    saving    a job claims the name; the line has the fields of `Author`, and whether it `exists`
    refused   it withdraws its claims
    saved     the name is its file. The line adds `keep`, `parts`, and `first` if a run begins here
    pruned    the file is removed
    moved     it is moved to the subfolder `to`

Older releases have written fewer fields. Others can write the file, so a malformed line is skipped.
"""

import contextlib
import json
import os
from collections.abc import Mapping
from typing import IO, Any, NamedTuple

from mpitrain.checkpoint.format.layout import step_of
from mpitrain.utils import filesystem

FILE = "history.jsonl"
UNRECORDED = "unrecorded"


class Author(NamedTuple):
    """The process that has written a line."""

    job: int  # the same for all attempts of a launch
    rank: int
    by: str  # for messages
    start: str  # see `runs.Lineage`
    home: str  # relative to this directory; '' if it has loaded nothing
    restarts: dict[str, int]  # see `launch.restart_counts`
    named_step: int | None  # that it has asked `load` for

    def is_restart_of(self, earlier: Author) -> bool:
        return any(self.restarts.get(job, 0) > count for job, count in earlier.restarts.items())

    def is_of_job(self, other: Author) -> bool:
        """Return whether `other` is of this launch, or of any start of a job that has restarted."""
        restarted = (job for job, count in self.restarts.items() if count)
        return self.job == other.job or any(job in other.restarts for job in restarted)


class Line(NamedTuple):
    """A claim or a save."""

    offset: int  # in the file
    author: Author
    parts: list[str] | None  # of the checkpoint, if they are recorded


class History:
    """What the lines say that `refresh` has read.

    Attributes:
        saves: The line that accounts for each checkpoint, by its name.
        claims: The claims of each job and rank, oldest first.
        starts: The starts that have saved since the present run began.
        keep: The option of the last save, or UNRECORDED.
        pruned_step: Of the checkpoint that was removed last, or -1.
        size: The bytes that were read.
    """

    def __init__(self, directory: str) -> None:
        self.path = os.path.join(directory, FILE)
        self._forget(inode=0)

    def _forget(self, inode: int) -> None:
        self.saves: dict[str, Line] = {}
        self.claims: dict[tuple[int, int], list[Line]] = {}
        self.starts: set[str] = set()
        self.keep: int | str | None = UNRECORDED
        self.pruned_step = -1
        self.size = 0
        self._inode = inode

    def open(self) -> IO[bytes]:
        return open(self.path, "rb", opener=filesystem.open_regular)

    def refresh(self) -> None:
        """Read the new lines, if the file can be read."""
        with contextlib.suppress(OSError), self.open() as file:
            status = os.fstat(file.fileno())
            if status.st_ino != self._inode or status.st_size < self.size:
                self._forget(status.st_ino)
            file.seek(self.size)
            while (line := file.readline()).endswith(b"\n"):
                with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
                    self._apply(json.loads(line))
                self.size += len(line)

    def _apply(self, entry: Mapping[str, Any]) -> None:
        event, name = entry["event"], str(entry["checkpoint"])
        if event in ("pruned", "moved"):
            self.saves.pop(name, None)
        if event == "pruned":
            self.pruned_step = step_of(name) or 0
        if event not in ("saving", "refused", "saved"):
            return
        author = _author_of(entry)
        parts = list(map(str, entry["parts"])) if entry.get("parts") else None
        line = Line(self.size, author, parts)
        if event == "saving":
            self.claims.setdefault((author.job, author.rank), []).append(line)
            if not entry.get("exists"):  # a kill may come between the commit and its line
                self.saves.setdefault(name, line)
        elif event == "refused":
            withdrawn = self.claims.pop((author.job, author.rank))[-1]
            if self.saves[name] is withdrawn:
                del self.saves[name]
        else:
            self._apply_save(name, line, entry)

    def _apply_save(self, name: str, line: Line, entry: Mapping[str, Any]) -> None:
        self.saves[name] = line
        if entry.get("first"):
            self.starts.clear()
        self.starts.add(line.author.start)
        if "keep" in entry:
            self.keep = None if entry["keep"] is None else max(1, int(entry["keep"]))


def _author_of(entry: Mapping[str, Any]) -> Author:
    job = entry["job"] & 0xFFFFFFFF
    restarts = dict(entry.get("restarts", ()))
    return Author(
        job=job,
        rank=int(entry["rank"]),
        by=str(entry["by"]),
        start=str(entry.get("start", job)),
        home=str(entry.get("home", "")),
        restarts={name: int(count) for name, count in restarts.items()},
        named_step=entry.get("named_step"),
    )
