"""Keeps jobs and runs that share a directory from replacing or pruning each other's checkpoints.

**Jobs.** Before a commit, a job claims the checkpoint's name with a line in the history. While it
runs, it holds a shared lock on the byte of that file whose offset is its id. Neither proves that a
job is alive: a file server keeps the lock of a lost node, and some file systems have no locks. So a
save is refused only if another job has claimed a name after this one started, and still holds its
lock. With one of the two signs, that job's checkpoints stay where they are.

**Runs.** A run may delete what it has saved in any of its starts (see `runs`), and what a directory
held when it loaded from there. All other checkpoints move aside at its first commit.
"""

import contextlib
import fcntl
import os
import struct
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from mpitrain.checkpoint.format.layout import file_name, step_of
from mpitrain.checkpoint.storage import aside, fence, files, own_saves, runs
from mpitrain.checkpoint.storage.directory import LOG, Directory
from mpitrain.checkpoint.storage.history import Author, Line
from mpitrain.errors import SaveFailed
from mpitrain.runtime import launch
from mpitrain.utils import filesystem

_NONCE = os.urandom(8).hex()  # containers may have the same host name and process id
_recent: deque[Claims] = deque(maxlen=32)  # keeps the lock after `Checkpoints(...).save(...)`


class Standing(NamedTuple):
    """What decides whose checkpoints a process may delete. A writer process gets its rank's."""

    me: Author
    begun: int  # the size of the history when this job started
    earlier_starts: list[str]
    load: runs.Load | None  # from this directory
    takes_over: bool  # False for an initial state, which may be saved before the load
    disowned: int  # an offset in the history, before which no save is this run's

    @classmethod
    def of(cls, plain: list[Any]) -> Standing:
        """Return the Standing that was sent as JSON."""
        me, begun, earlier_starts, load, *rest = plain
        return cls(Author(*me), begun, earlier_starts, load and runs.Load(*load), *rest)


class Claims:
    """The claims on the checkpoints of one directory, for the process that commits.

    Attributes:
        rank: Of this process. The ranks of a job may each save alone, so only equal ranks conflict.
        given: In a writer process, the `standing` of its rank.
    """

    def __init__(self, directory: Directory) -> None:
        by = f"process {os.getpid()} on {os.uname().nodename}"
        self._job = zlib.crc32((launch.job_id() or by + _NONCE).encode())
        batch = " ({} job {})".format(*launch.batch_job()) if any(launch.batch_job()) else ""
        self._by = by + batch
        self._restarts = launch.restart_counts()
        self._directory, self._history = directory, directory.history
        self._real_path = os.path.realpath(directory.path)
        self._run = runs.of_job(self._job)
        self._begun = 0
        self._passed_over: list[Line] = []  # by the last load, as saves of other jobs
        self._is_writing = False  # until `release`
        self._takes_over = True
        self._disowned = 0
        self._claimed: set[str] = set()  # in case the history cannot be written
        self._warned: set[int] = set()
        self._unlock: Callable[[], object] = lambda: None
        self.rank = 0
        self.given: Standing | None = None

    @property
    def standing(self) -> Standing:
        if self.given is not None:
            return self.given
        run, load = self._run, self._run.loads.get(self._real_path)
        named_step = load.named_step if load else None
        home = run.home and os.path.relpath(run.home, self._real_path)
        me = Author(self._job, self.rank, self._by, run.start, home, self._restarts, named_step)
        return Standing(me, self._begun, run.earlier_starts, load, self._takes_over, self._disowned)

    def record(self, event: str, name: str, **details: Any) -> None:
        """Add a line with this process as its author to the history."""
        self._directory.record(event, name, **details, **self.standing.me._asdict())

    # -- jobs ------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Count what other jobs have saved so far as earlier work."""
        self._history.refresh()
        self._begun = self._history.size

    def release(self) -> None:
        """Tell other jobs that this one no longer writes."""
        self._is_writing = False
        self._unlock()

    def check(self, name: str) -> None:
        """Claim `name`. Raises SaveFailed if another job demonstrably writes here too."""
        fence.check(f"save {name}")
        self._lock()
        self.record("saving", name, exists=os.path.exists(self._directory.file(name)))
        self._history.refresh()
        me, begun, *_ = self.standing
        own = self._history.claims.get((me.job, me.rank))
        end = own[-1].offset if own else self._history.size  # of two at once, the first wins
        for lines in self._history.claims.values():
            rival = lines[-1].author
            if lines[-1].offset < begun or not self._is_other_job(rival):
                continue
            if any(begun <= line.offset < end for line in lines) and self._is_locked(rival):
                self.record("refused", name)
                raise SaveFailed(
                    f"{name} is not saved: another job, {rival.by}, is saving in "
                    f"{self._directory.path}; give each job its own directory"
                )

    def _is_other_job(self, author: Author) -> bool:
        me = self.standing.me
        return author.job != me.job and author.rank == me.rank and not me.is_restart_of(author)

    def _may_be_running(self, line: Line) -> bool:
        locked = self._is_locked(line.author)
        return line.offset >= self.standing.begun if locked is None else locked

    def _lock(self) -> None:
        """Lock through an open file description: any close would drop a lock of the process."""
        if getattr(self._unlock, "alive", False):
            return
        with contextlib.suppress(OSError):  # no locks, or a history of which `record` warns
            descriptor = filesystem.open_regular(self._history.path, os.O_RDONLY | os.O_CREAT)
            self._unlock = weakref.finalize(self, os.close, descriptor)
            os.register_at_fork(after_in_child=self._unlock)  # a worker may outlive its rank
            _recent.append(self)
            _control(descriptor, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, self.standing.me.job)

    def _is_locked(self, author: Author) -> bool | None:
        """Return whether that job holds its lock; None if the file system cannot tell."""
        with contextlib.suppress(OSError), self._history.open() as file:
            return _control(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, author.job) != fcntl.F_UNLCK
        return None

    # -- saving ----------------------------------------------------------------------------------

    def note_save(self, step: int, resumable: bool) -> None:
        """Record that this process saves, by itself or through its writer.

        A program may save step 0 in every start, before it loads. That begins no run, unless it is
        the weights alone of a run that has resumed, such as the best model after epoch 0.
        """
        self._takes_over = step > 0 or (
            self._run.resumes and not resumable and not self._holds_optimizer()
        )
        if self._takes_over:
            if not self._is_writing and self._run.counts_again(self._real_path, step):
                self._history.refresh()  # this is the next run of a sweep that never loads
                self._disowned = self._history.size
            self._run.note_save(self._real_path, step, resumable)
            self._is_writing = True

    def _holds_optimizer(self) -> bool:
        self._history.refresh()
        return any("optimizer" in (line.parts or ()) for line in self._history.saves.values())

    def claim(self, name: str, temporary: str) -> None:
        """Make room for the complete checkpoint at `temporary` as `name`. Raises SaveFailed."""
        try:
            self.check(name)
        except SaveFailed as error:
            if fence.is_superseded():
                raise
            folder = aside.new_folder(self._directory.path, aside.CONFLICT)
            files.rename(temporary, os.path.join(folder, name))
            raise SaveFailed(f"{error}. This job's checkpoint is in {folder}") from None
        exists = os.path.exists(self._directory.file(name))
        if exists and self._is_passed_milestone(name) and self.owns(name):
            self._directory.move_aside([name], aside.ROLLBACK)
        self.clear_others(name, also_name=exists)
        self._claimed.add(name)

    def clear_others(self, name: str, also_name: bool = False) -> bool:
        """Move the checkpoints of other runs aside, before `name` is written. Return if any were.

        also_name: Move that one even if its job may be running.
        """
        others, running = self._classify()
        takes_over = self.standing.takes_over
        moved = others - running if takes_over else set()
        if also_name and name in others | running:
            moved.add(name)
        if moved:
            folder = self._directory.move_aside(sorted(moved), aside.OTHER_RUN)
            log = LOG.warning if takes_over else LOG.info
            log(
                "%s held checkpoints that this run has neither saved nor loaded; they are moved "
                "to %s",
                self._directory.path,
                folder,
            )
        return bool(moved)

    def begins_run(self, others: list[str]) -> bool:
        """Return whether a new checkpoint continues none of the directory's `others`."""
        load = self.standing.load
        if not self.standing.takes_over or (load is not None and load.step > 0):
            return False
        return not any(step_of(name) and self.owns(name) for name in others)

    def _is_passed_milestone(self, name: str) -> bool:
        """Return whether `name` is pinned, and the run has gone back to before it."""
        step, load = step_of(name), self.standing.load
        if not self._directory.pinned(step):
            return False
        if load is not None and step > load.step:
            line = self._history.saves.get(name)
            if line is None or line.offset < load.offset:
                return True
        return name in self._directory.abandoned()

    def owns(self, name: str) -> bool:
        """Return whether this run has saved `name`, or has resumed from its directory since."""
        me, _, earlier_starts, load, _, disowned = self.standing
        line = self._history.saves.get(name)
        if line is None:
            return load is not None or name in self._claimed
        author = line.author
        if load is not None and (line.offset < load.offset or author.job == me.job):
            return True
        if author.start == me.start:
            return line.offset >= disowned
        if author.start in earlier_starts and author.home in (me.home, ""):
            return True
        if author.home == me.home and me.is_restart_of(author):
            return True
        return author.rank != me.rank and self._is_sibling(line)

    def _is_sibling(self, line: Line) -> bool:
        """Return whether this may be another rank of this start, which saves alone."""
        return line.offset >= self.standing.begun or bool(self._is_locked(line.author))

    def protected(self) -> set[str]:
        """Return the checkpoints that this run must not prune."""
        self._history.refresh()
        others, running = self._classify()
        return others | running

    def _classify(self) -> tuple[set[str], set[str]]:
        """Return the checkpoints of other runs, and those of other jobs that may be running."""
        names = [name for _, name in self._directory.checkpoints()]
        lines = {name: self._history.saves[name] for name in names if name in self._history.saves}
        last = {line.author.job: line for line in sorted(lines.values())}
        others = (line for line in last.values() if self._is_other_job(line.author))
        running = {line.author.job: line.author for line in others if self._may_be_running(line)}
        for job in running.keys() - self._warned:
            self._warned.add(job)
            LOG.warning(
                f"another job, {running[job].by}, may still use {self._directory.path}: its "
                "checkpoints are not pruned; give each job its own directory"
            )
        return (
            {name for name in names if not self.owns(name)},
            {name for name, line in lines.items() if line.author.job in running},
        )

    # -- loading ---------------------------------------------------------------------------------

    def begin_load(self, step: int | None, resumes: bool) -> tuple[int | None, set[str]]:
        """Return the step that a load must take, if any, and the checkpoints that it passes over.

        step: That of the program. An automatic restart does not go back to it a second time.
        """
        self._history.refresh()
        self._passed_over = []
        if not self._is_writing:
            self._begun = self._history.size
        me, load = self.standing.me, self.standing.load
        if step is None:
            later = own_saves.saved_by_others_since(self._directory, me, self._is_writing)
            self._passed_over = sorted(self._history.saves[name] for name in later)
            return None, later
        is_first_resume = resumes and not (load and load.resumes)
        own = own_saves.saved_since_going_back(self._history, me, step) if is_first_resume else None
        if own is None:
            return step, set()
        return None, {name for _, name in self._directory.checkpoints()} - own - {file_name(step)}

    def end_load(self, step: int | None, resumes: bool, whole: bool, named: int | None) -> None:
        """Record that `step` was loaded, or with None that there was nothing. See `runs`."""
        offset = self._passed_over[0].offset if self._passed_over else self._history.size
        load = runs.Load(offset, step or 0, resumes, named if resumes else None)
        others = {line.author.start for line in self._passed_over}
        starts = None if step is None else sorted(self._history.starts - others)
        self._run.note_load(self._real_path, load, starts, whole)


def _control(file: Any, command: int, kind: int, byte: int) -> int:
    """Set or test a lock on one byte; return the kind of lock in the reply."""
    flock = struct.Struct("hhqqi4x")  # type, whence, start, length, pid
    return flock.unpack(fcntl.fcntl(file, command, flock.pack(kind, os.SEEK_SET, byte, 1, 0)))[0]
