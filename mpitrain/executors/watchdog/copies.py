"""Copies of a node's status pages, and the files in the run directory that hold them.

    pages/node-N.pages   the pages of node N's ranks
    pages/report         the latest analysis of a stall: see `analysis`
    pages/request        changes when a node wants a new analysis

A copy is lines of JSON. The first has the fields of `Copy`; in its pages, "lanes" is the index of
one of the following lines. Most ranks of a stalled job have the same lanes, which are most of a
page, so they are stored once a node and parsed once a job. All files are replaced atomically.
"""

import contextlib
import json
import os
import re
from typing import Any, NamedTuple

from mpitrain.utils import filesystem

MAX_BYTES = 1 << 24  # that are read of a file
REPORT, REQUEST = "report", "request"
COPY_NAME = re.compile(r"node-\d+\.pages")
MALFORMED = (ValueError, TypeError, LookupError, RecursionError)


class Copy(NamedTuple):
    """The pages of one node."""

    run: str
    node: int
    time: float  # when they were read, by that node's clock
    interval: float  # seconds until the next copy
    stalled: bool  # if so, another copy follows as soon as the state of a rank changes
    pages: list[dict[str, Any]]


def encode(copy: Copy) -> bytes:
    lines: dict[str, int] = {}
    pages = [
        {**page, "lanes": lines.setdefault(json.dumps(page["lanes"]), len(lines))}
        for page in copy.pages
    ]
    return "\n".join([json.dumps(copy._replace(pages=pages)._asdict()), *lines]).encode()


def decode(data: bytes, parsed: dict[bytes, Any]) -> Copy:
    """Return the Copy in `data`. `parsed` caches the lanes between calls."""
    head, *lines = data.split(b"\n")
    for line in lines:
        if line not in parsed:
            parsed[line] = json.loads(line)
    copy = Copy(**json.loads(head))
    lanes = [parsed[line] for line in lines]
    for page in copy.pages:
        page["lanes"] = lanes[page["lanes"]]
    return copy


class SharedFiles:
    """The folder `pages` of a run directory. A full or vanished one raises no error."""

    def __init__(self, run_dir: str) -> None:
        self.folder = os.path.join(run_dir, "pages")
        self._lookups = filesystem.LookupCache(self.folder)

    def write_copy(self, copy: Copy) -> None:
        self._write(f"node-{copy.node:05d}.pages", encode(copy))

    def read_copies(self) -> list[Copy]:
        """Return the copies of all nodes, those of earlier runs too."""
        names, found = [], []
        parsed: dict[bytes, Any] = {}
        with contextlib.suppress(OSError):
            names = os.listdir(self.folder) if filesystem.is_directory(self.folder) else []
        for name in filter(COPY_NAME.fullmatch, names):
            with contextlib.suppress(OSError, *MALFORMED):
                data = filesystem.read_file(os.path.join(self.folder, name), MAX_BYTES)
                found.append(decode(data, parsed))
        return found

    def write(self, name: str, value: dict[str, Any]) -> None:
        """Replace REPORT or REQUEST."""
        self._write(name, json.dumps(value).encode())

    def read(self, name: str, run: str) -> dict[str, Any] | None:
        """Return REPORT or REQUEST, if `run` has written it."""
        self._lookups.refresh()
        with contextlib.suppress(OSError, *MALFORMED):
            value = json.loads(filesystem.read_file(os.path.join(self.folder, name), MAX_BYTES))
            return dict(value) if value["run"] == run else None
        return None

    def remove(self) -> None:
        """Remove these files, and the pages of single ranks. The user's own files stay."""
        if not filesystem.is_directory(self.folder):
            return
        for name in os.listdir(self.folder):
            if name in (REPORT, REQUEST) or re.fullmatch(r"node-\d+\.pages|rank-\d+\.page", name):
                with contextlib.suppress(OSError):
                    os.unlink(os.path.join(self.folder, name))
        with contextlib.suppress(OSError):
            os.rmdir(self.folder)

    def _write(self, name: str, data: bytes) -> None:
        with contextlib.suppress(OSError):
            filesystem.make_directory(self.folder)
            filesystem.replace_file(os.path.join(self.folder, name), data)
