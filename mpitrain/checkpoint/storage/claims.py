"""Keeps jobs that share a directory from replacing or pruning each other's checkpoints.

Before a commit, a job claims the checkpoint's name with a `saving` line in `history.jsonl`. While
it runs, it holds a shared lock on the byte of that file whose offset is its id.

Neither proves that a job is alive: a file server keeps the lock of a lost node, and some file
systems have no locks. So a save is refused only if the other job has claimed the name after this
one started, and still holds its lock. With one of the two signs, both checkpoints are kept.
"""

import contextlib
import fcntl
import json
import os
import struct
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from typing import Any

from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.errors import SaveFailed
from mpitrain.runtime import launch
from mpitrain.utils import filesystem

_NONCE = os.urandom(8).hex()  # containers may have the same host name and process id
_recent: deque["Claims"] = deque(maxlen=32)  # keeps the lock after `Checkpoints(...).save(...)`


class Claims:
    """The claims on the checkpoints of one directory, for the process that commits.

    Attributes:
        me: This job in the history. Ranks of one job may save the same step each by itself, so
            only claims of the same rank count.
        start: The size of the history when this job started or last loaded.
    """

    def __init__(self, directory: Directory, me: Any = None, start: int = 0) -> None:
        by = f"process {os.getpid()} on {os.uname().nodename}"
        job = zlib.crc32((launch.job_id() or by + _NONCE).encode())
        batch = " ({} job {})".format(*launch.batch_job()) if any(launch.batch_job()) else ""
        self.me, self.start = me or {"job": job, "rank": 0, "by": by + batch}, start
        self._directory, self._path = directory, directory.file("history.jsonl")
        self._owners: dict[str, dict[str, Any]] = {}  # name: its line, and the line's offset
        self._offset = 0  # of the first unread line
        self._warned: set[int] = set()
        self.release: Callable[[], object] = lambda: None

    def begin(self) -> None:
        """Count what other jobs have saved so far as earlier work."""
        with contextlib.suppress(OSError), self._open() as file:  # on NFS a stat may be outdated
            self.start = file.seek(0, os.SEEK_END)

    def claim(self, name: str, temporary: str) -> None:
        """Claim `name` for the complete checkpoint at `temporary`. Raises SaveFailed."""
        fence.check(f"save {name}")
        self._lock()
        self._directory.record("saving", name, **self.me)
        owner = self._others().get(name)
        final = self._directory.file(name)
        if owner is None:
            return
        text = f"{final} is claimed by another job, {owner['by']}; give each job its own directory"
        if owner["locked"] and owner["offset"] >= self.start:
            raise SaveFailed(f"{text}. This job's is in {self._move(temporary, name)}")
        if os.path.exists(final):
            text += f". That job's is moved to {self._move(final, name)}"
        LOG.warning("%s", text)

    def protected(self) -> set[str]:
        """Return the checkpoints of other jobs that must not be pruned; warn once of each job."""
        names = set()
        for name, owner in self._others().items():
            if owner["locked"] or owner["offset"] >= self.start:
                names.add(name)
                if owner["job"] not in self._warned:
                    self._warned.add(owner["job"])
                    LOG.warning(
                        f"another job, {owner['by']}, may still use {self._directory.path}: its "
                        "checkpoints are not pruned; give each job its own directory"
                    )
        return names

    def _open(self) -> Any:
        return open(self._path, "rb", opener=filesystem.open_regular)

    def _lock(self) -> None:
        """Lock through an open file description: any close would drop a lock of the process."""
        if getattr(self.release, "alive", False):
            return
        with contextlib.suppress(OSError):  # no locks, or a history of which `record` warns
            descriptor = filesystem.open_regular(self._path, os.O_RDONLY | os.O_CREAT)
            self.release = weakref.finalize(self, os.close, descriptor)
            os.register_at_fork(after_in_child=self.release)  # a worker may outlive its rank
            _recent.append(self)
            _control(descriptor, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, self.me["job"])

    def _others(self) -> dict[str, dict[str, Any]]:
        """Return by name the claims of other jobs that may be running or have run beside this."""
        with contextlib.suppress(OSError), self._open() as file:
            file.seek(self._offset)
            while (line := file.readline()).endswith(b"\n"):
                self._read(line)
                self._offset += len(line)
            for job in {owner["job"] for owner in self._owners.values()} - {self.me["job"]}:
                locked = None  # unknown
                with contextlib.suppress(OSError):
                    locked = _control(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, job) != fcntl.F_UNLCK
                for name in [name for name, owner in self._owners.items() if owner["job"] == job]:
                    self._owners[name]["locked"] = locked
                    if locked is False and self._owners[name]["offset"] < self.start:
                        del self._owners[name]
        return {name: owner for name, owner in self._owners.items() if "locked" in owner}

    def _read(self, line: bytes) -> None:
        """Apply a line of the history. The first claim wins until another job has saved."""
        with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
            entry = json.loads(line)
            event, name = entry["event"], str(entry["checkpoint"])
            wins = event == "saved" or name not in self._owners
            if event == "pruned":
                self._owners.pop(name, None)
            elif entry["rank"] == self.me["rank"] and wins:
                job = entry["job"] & 0xFFFFFFFF  # others can write the file
                self._owners[name] = {"job": job, "by": entry["by"], "offset": self._offset}

    def _move(self, path: str, name: str) -> str:
        """Move a checkpoint into a new subdirectory, where nothing prunes it; return that."""
        folder = self._directory.file(f"conflict-{os.urandom(4).hex()}")
        os.mkdir(folder)
        files.rename(path, os.path.join(folder, name))
        return folder


def _control(file: Any, command: int, kind: int, byte: int) -> int:
    """Set or test a lock on one byte; return the kind of lock in the reply."""
    flock = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
    return flock.unpack(fcntl.fcntl(file, command, flock.pack(kind, os.SEEK_SET, byte, 1, 0)))[0]
