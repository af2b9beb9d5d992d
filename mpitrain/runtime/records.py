"""What each rank leaves in the run directory, for the launcher to read.

    rank.R     at its start: its host and process id
    failed.R   at an uncaught exception: what, where, when
    handling.R the same of an exception in whose handler it communicates: see `handled`
    ended.R    at its regular end
    made.R     files that only its regular end removes: see `cleanup`
    alive.R    a FIFO of the launcher's that the rank holds open: it shows the moment of a death
    stop       not by a rank: asks the job to save and to end (any step's boundary)
    .temporary not by a rank: the launcher removes this directory at its end

A record is written under another name and renamed: a reader never sees half of one, and one that it
has read does not change. On a full disk it goes through `relay`. Any other that cannot be written
is left out: it must not hide the failure that it would have described.
"""

import contextlib
import fcntl
import json
import os
import re
import time
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from mpitrain.runtime import attempts, relay, steps
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import filesystem

STOP = "stop"
TEMPORARY = ".temporary"
LIST_SECONDS = 1.0  # a directory is listed anew after that: its time may stand still for a moment
LIST_ENTRIES = 1000  # of a larger directory, so many entries are listed in that time
BRIEF = 100  # characters of a message that are relayed
MAX_RECORD = 1 << 24  # bytes
_NAME = re.compile(r"(rank|failed|ended)\.(\d+)")


@dataclass(frozen=True)
class Process:
    """A rank that has started."""

    rank: int
    host: str
    pid: int


@dataclass(frozen=True)
class Failure:
    """A rank that has failed: an exception nobody caught, or an exit code other than 0."""

    rank: int
    host: str
    time: float       # seconds since the epoch, this rank's clock
    kind: str         # the exception's name
    message: str
    trace: str        # its traceback, '' where the message says it all
    code: int         # the exit code
    step: int | None = None  # see `steps`
    steps: dict | None = None  # see `steps.sample`


def claim(run_dir):
    """Return a file that keeps other launches out until it is closed, None if one is there."""
    file = open(Path(run_dir, ".launch"), "w", opener=filesystem.open_regular)  # noqa: SIM115
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    except OSError:
        pass  # a file system without locks
    return file


def started(run_dir, rank, pid=None):
    """Leave rank.R. pid: of the program, if this process only supervises it."""
    _write(run_dir, f"rank.{rank}", asdict(Process(rank, os.uname().nodename, pid or os.getpid())))


def failed(run_dir, rank, kind, message, trace, code):
    """Leave failed.R; return False if the launcher cannot read `trace` and all of `message`."""
    failure = Failure(rank, os.uname().nodename, time.time(), kind, message, trace, code,
                      steps.current(), steps.sample())
    brief = replace(failure, message=message[:BRIEF], trace="")
    return _write(run_dir, f"failed.{rank}", asdict(failure), json.dumps(asdict(brief)).encode())


def handling(run_dir, rank, kind, message, trace):
    """Leave handling.R, unless the disk is full: a relayed record could not be removed."""
    failure = Failure(rank, os.uname().nodename, time.time(), kind, message, trace, 1,
                      steps.current(), steps.sample())
    if not attempts.is_obsolete_rank():
        filesystem.replace_file(Path(run_dir, f"handling.{rank}"),
                                json.dumps(asdict(failure)).encode())


def handled(run_dir):
    """Return the Failures that ranks are handling, the earliest first."""
    found = []
    filesystem.LookupCache(run_dir).refresh()
    for path in Path(run_dir).glob("handling.*"):
        with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
            found.append(Failure(**json.loads(filesystem.read_file(path, MAX_RECORD))))
    return sorted(found, key=lambda failure: failure.time)


def ended(run_dir, rank, alone=False):
    """Leave ended.R. alone: the rank is known to have joined no group."""
    _write(run_dir, f"ended.{rank}", {"time": time.time(), "steps": steps.sample(), "alone": alone})


def watch(run_dir, size):
    """Make alive.R for each rank of this host; return {file descriptor to read: rank}."""
    watched = {}
    for rank in range(size):
        path = Path(run_dir, f"alive.{rank}")
        try:
            os.mkfifo(path)
            watched[os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)] = rank
        except OSError:
            break  # a file system without FIFOs: mpiexec's word must do
    return watched


def hold(run_dir, rank):
    """Hold alive.R open until this process dies.

    Linux closes the files of a dying process from the highest number down. This one has a high
    number and so closes before the MPI's own socket, at which mpiexec begins to end the others:
    that is how the launcher sees which rank was first.
    """
    try:
        fd = os.open(Path(run_dir, f"alive.{rank}"), os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
        held = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 250)]
        os.close(fd)
        # A worker may outlive its rank. A file object would also close as Python shuts down.
        os.register_at_fork(after_in_child=lambda: held and os.close(held.pop()))
    except OSError:
        pass  # not on the launcher's host


def _write(run_dir, name, record, brief=b""):
    return attempts.is_obsolete_rank() or relay.write(run_dir, name, json.dumps(record).encode(),
                                                      brief=brief)


class Reader:
    """Reads the records of a directory while ranks leave them: each once, and the new ones only.

    processes, failures: {rank: Process or Failure}; ended: the ranks that ended regularly; all as
    of the last `look`, which costs one stat where nothing has changed.
    """

    def __init__(self, run_dir):
        self.run_dir = run_dir
        self.processes, self.failures, self.ended = {}, {}, set()
        self.finalize_timed_out = False  # see `outcome`
        self._inodes = {}                # name: the inode that was read; a new file has another
        self._changed = None             # when the directory had changed, as it was listed
        self._listed = -LIST_SECONDS     # when that was, by the monotonic clock
        self._entries = 0                # how many it had then
        self._lookups = filesystem.LookupCache(run_dir)

    def look(self, surely=False):
        """Read what is new; return this Reader. surely: list the directory in any case."""
        now = time.monotonic()
        if self._entries > LIST_ENTRIES:
            self._lookups.refresh()  # as a listing does: NFS caches the directory's time
        due = now - self._listed >= LIST_SECONDS * max(1, self._entries / LIST_ENTRIES)
        try:
            changed = os.stat(self.run_dir).st_mtime_ns
            if surely or due or changed != self._changed:
                self._changed, self._listed = changed, now
                self._read_new()
        except OSError:
            pass  # a file system that hangs or is gone: another look may see more
        for name, data in list(relay.unwritten(self.run_dir).items()):
            self.finalize_timed_out |= name == outcome.FINALIZE_TIMEOUT
            if match := _NAME.fullmatch(name):
                with contextlib.suppress(ValueError, TypeError):
                    self._read(lambda data=data: data, match[1], int(match[2]))
        return self

    def _read_new(self):
        with os.scandir(self.run_dir) as entries:
            self._entries = 0
            for entry in entries:
                self._entries += 1
                self.finalize_timed_out |= entry.name == outcome.FINALIZE_TIMEOUT
                match = _NAME.fullmatch(entry.name)
                if not match or self._inodes.get(entry.name) == entry.inode():
                    continue
                if not entry.is_file(follow_symlinks=False):
                    continue
                # Torn, if a node was lost.
                with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                    read = partial(filesystem.read_file, entry.path, MAX_RECORD)
                    self._read(read, match[1], int(match[2]))
                    self._inodes[entry.name] = entry.inode()

    def _read(self, read, kind, rank):
        if kind == "ended":
            self.ended.add(rank)  # its name says all
            return
        record = json.loads(read())
        if kind == "rank":
            self.processes[rank] = Process(**record)
        else:
            self.failures[rank] = Failure(**record)


def processes(run_dir):
    """Return {rank: Process} of the ranks that have started."""
    return Reader(run_dir).look().processes


def failures(run_dir):
    """Return {rank: Failure} of the ranks that said so."""
    return Reader(run_dir).look().failures


def steps_at_end(run_dir, rank):
    """Return `steps.sample` of a rank that has ended regularly, None of any other."""
    return _at_end(run_dir, rank, "steps")


def ended_alone(run_dir, size):
    """Return whether there were several ranks, and all have ended without joining a group."""
    return size > 1 and all(_at_end(run_dir, rank, "alone") for rank in range(size))


def _at_end(run_dir, rank, key):
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        return json.loads(filesystem.read_file(Path(run_dir, f"ended.{rank}"), MAX_RECORD))[key]
    return None


def count_ended(run_dir):
    """Return how many ranks have ended regularly, without opening a record."""
    try:
        matches = map(_NAME.fullmatch, os.listdir(run_dir))
    except OSError:
        return 0
    return sum(match[1] == "ended" for match in matches if match)


def clear(run_dir, keep_stop=False):
    """Remove what an earlier launch left, and nothing else; keep_stop: keep a request to stop."""
    for name in list(relay.unwritten(run_dir)):
        if _NAME.fullmatch(name):
            outcome.remove(run_dir, name)
    for pattern in ("rank.*", "failed.*", "handling.*", "ended.*", "alive.*", "made.*",
                    *([] if keep_stop else [STOP])):
        for path in Path(run_dir).glob(pattern):
            if pattern == STOP or path.suffix[1:].isdigit():
                path.unlink(missing_ok=True)
