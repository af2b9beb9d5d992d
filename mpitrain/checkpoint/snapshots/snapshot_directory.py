"""A node's private directory of snapshots, and the removal of those that killed jobs have left.

    LOCAL/mpitrain-snapshots-UID-JOB-RUN-HOST/
        step-00000010-TOKEN-SERIAL.h5   a snapshot; TOKEN and SERIAL tell apart those of one step
        .tmp-TOKEN                      a snapshot being written
        owner                           locked while the job's ranks run; names its run directory
        unused                          its time is when another job first found `owner` unlocked
        unsaved                         the final save has not succeeded; the run's next job takes
                                        the directory over, and nothing else removes it

JOB is MPITRAIN_JOB_ID, and RUN a hash of the shared directory's path. Only the node's first rank
changes the directory.
"""

import contextlib
import fcntl
import json
import os
import re
import time
from collections.abc import Iterable
from typing import IO, NamedTuple

from mpitrain.checkpoint.storage import files
from mpitrain.runtime import cleanup, launch
from mpitrain.utils import filesystem, node_state

RESTART_SECONDS = 600.0  # a job without ranks for so long is dead, if its launcher cannot be seen
_MARKS = ("owner", "unused", cleanup.UNSAVED)
_NAME = re.compile(r"step-(\d{8,18})-([0-9a-f]+)-(\d+)\.h5")


class Name(NamedTuple):
    """The name of a snapshot, equal on all nodes. Newer ones sort higher."""

    step: int
    serial: int
    token: str

    def __str__(self) -> str:
        return f"step-{self.step:08d}-{self.token}-{self.serial}.h5"


def parse(name: str) -> Name | None:
    match = _NAME.fullmatch(name)
    return Name(int(match[1]), int(match[3]), match[2]) if match else None


class SnapshotDirectory:
    """The snapshots of one job and run on one node."""

    def __init__(self, root: str, run: str, host: str) -> None:
        self._root, self._prefix = root, cleanup.snapshot_prefix(launch.job_id() or "none")
        self._suffix = f"{run}-{host}"
        self.path = os.path.join(root, self._prefix + self._suffix)
        self._run_dir = launch.launched() and os.path.abspath(launch.launched())
        self._owner: IO[str] | None = None
        self._swept = -RESTART_SECONDS

    def file(self, name: object) -> str:
        return os.path.join(self.path, str(name))

    def claim(self) -> None:
        """Create and lock the directory unless that is done, and sweep when due. Raises OSError."""
        if time.monotonic() - self._swept > RESTART_SECONDS:
            self._sweep()
            self._swept = time.monotonic()
        node_state.make_private(self.path)
        if self._owner is not None and os.fstat(self._owner.fileno()).st_nlink:
            return
        self.release()
        self._owner = open(self.file("owner"), "a+", opener=filesystem.open_regular)
        with contextlib.suppress(OSError):  # a file system without locks, or a full one
            fcntl.flock(self._owner, fcntl.LOCK_SH)
            if not self._owner.tell():
                # Locks may be local to a node. If this one is seen, its absence means something.
                seen = bool(self._run_dir) and _is_locked(os.path.join(self._run_dir, ".launch"))
                os.write(self._owner.fileno(), json.dumps([self._run_dir, seen]).encode())
        files.remove(self.file("unused"))

    def mark_unsaved(self) -> None:
        with contextlib.suppress(OSError):
            os.close(filesystem.open_regular(self.file(cleanup.UNSAVED), os.O_WRONLY | os.O_CREAT))

    def release(self) -> None:
        if self._owner is not None:
            self._owner.close()
            self._owner = None

    def names(self) -> list[str]:
        """Return the snapshots and temporary files."""
        with contextlib.suppress(OSError):
            if filesystem.is_private_directory(self.path):
                return [name for name in os.listdir(self.path) if name not in _MARKS]
        return []

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            files.clean_up(self.file(name))

    def remove_all(self, names: Iterable[str]) -> None:
        """Remove these files, and the directory unless a later attempt has put others there."""
        self.release()
        self.remove(names)
        if filesystem.is_private_directory(self.path) and not self.names():
            self.remove(_MARKS)
            with contextlib.suppress(OSError):
                os.rmdir(self.path)

    def _sweep(self) -> None:
        """Remove this node's directories of the user's dead jobs; take over this run's unsaved."""
        prefix = re.escape(cleanup.snapshot_prefix())
        host = re.escape(os.uname().nodename)
        pattern = re.compile(rf"{prefix}\w+-[0-9a-f]+-{host}(\+\d+)?")
        with contextlib.suppress(OSError):
            for name in filter(pattern.fullmatch, os.listdir(self._root)):
                path = os.path.join(self._root, name)
                if path != self.path and filesystem.is_private_directory(path):
                    with contextlib.suppress(OSError):
                        owner = os.path.join(path, "owner")
                        if not os.path.exists(os.path.join(path, cleanup.UNSAVED)):
                            if self._is_dead(path):
                                files.remove(path)
                        elif name.endswith(self._suffix) and not _is_locked(owner):
                            files.remove(owner)
                            os.rename(path, self.path)

    def _is_dead(self, path: str) -> bool:
        owner, unused = os.path.join(path, "owner"), os.path.join(path, "unused")
        own_job = launch.job_id() and os.path.basename(path).startswith(self._prefix)
        if own_job or _is_locked(owner):
            return False
        with contextlib.suppress(FileNotFoundError, ValueError):
            run_dir, seen = json.loads(filesystem.read_file(owner))
            if run_dir and run_dir == self._run_dir:  # which has one launcher at a time
                return True
            if seen:
                return not _is_locked(os.path.join(run_dir, ".launch"))
        os.close(filesystem.open_regular(unused, os.O_WRONLY | os.O_CREAT))
        return time.time() - os.stat(unused).st_mtime > RESTART_SECONDS


def _is_locked(path: str) -> bool:
    """Return whether a process has locked the file. Raises OSError if that cannot be known."""
    try:
        with open(path, "r+", opener=filesystem.open_regular) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False
