"""Which old checkpoints go: keep the newest `keep` and the pinned, such as milestones.

Never one of the newest two that verify: if the newest turn out to be damaged there must be
something behind them. A checkpoint that this process wrote counts as one of the two unread. But
nothing is removed unless one that stays was read in full: the first of a run is read back, and a
newer one is read before that one goes. Verdicts are remembered by inode, size and times.

A file with NaN does not verify. And the newest file with an optimizer stays, for a resume.
"""

import contextlib
import os
from math import inf

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import read_back, verify_file
from mpitrain.checkpoint.storage import fence, files, retention
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.config import environment
from mpitrain.errors import CheckpointError, Damaged, Diverged, Mismatch, SaveFailed, Unreadable
from mpitrain.runtime.preemption import outcome

WRITTEN, VERIFIED, FAILED = "written", "verified", "failed"
SMALL = 4 << 20  # bytes: reading so few takes less than starting a process to list them


class Pruner:
    """Removes old checkpoints of one directory; remembers which files verified.

    remove(path): removes what has lost its name already, now or soon. defer(work): calls work(),
    now or in a thread that ends before the next call of this object. claims: this job's `Claims`.
    """

    def __init__(self, directory, keep, keep_every=None, remove=files.remove,
                 defer=lambda work: work(), claims=None):
        self.directory, self._options = directory, (keep, keep_every)
        self._retention = None  # as it was before the last commit
        self._parts = {}  # by `_key`, of the files whose parts the history lacks
        self._remove, self._defer = remove, defer
        self._claims, self._foreign = claims, set()  # the names of other jobs' checkpoints
        self._verdicts = {}  # (name, (inode, size, mtime, ctime), ...) -> WRITTEN, VERIFIED, FAILED
        self._writes_work = False  # a save was read back, and none was found damaged since
        self._read_back = False    # the save being committed was

    def trust(self, name, verified=False):
        """Note that `name`, as it is now, was written for this process, or read and `verified`."""
        with contextlib.suppress(OSError):  # pruned by another job, say; it is verified when needed
            self._verdicts[self._key(name)] = VERIFIED if verified else WRITTEN

    def before_commit(self, path, name):
        """Check what is to become `name`, and claim that name. Raises SaveFailed."""
        self._check(path, name)
        if self._claims:
            self._claims.claim(name, path)
        self._retention = self._find_retention()

    def parts_of(self, name):
        """Return the parts of a checkpoint, such as "model" and "state['ema']"; none if damaged."""
        line = self.directory.history.saves.get(name)
        if line is not None and line.parts is not None:
            return line.parts
        key = self._key(name)
        if key not in self._parts:
            try:
                with Reader(open_index(self.directory.file(name))) as reader:
                    self._parts[key] = reader.parts()
            except (Damaged, Mismatch):
                self._parts[key] = []
        return self._parts[key]

    @property
    def retention(self):
        if self._retention is None:
            self._retention = self._find_retention()
        return self._retention

    def _find_retention(self):
        self.directory.history.refresh()
        return retention.find(self.directory, *self._options)

    def _check(self, path, name):
        """Read back what is to become `name`, if it is the first or replaces the last verified one.

        Raises SaveFailed if it is damaged, or would replace a checkpoint unread.
        """
        self._read_back = False
        replaces = os.path.exists(self.directory.file(name))
        if self._writes_work and (not replaces or
                                  self._any_verified({*self._newest(inf)} - {name})):
            return
        try:
            read_back(path)
        except Damaged as error:
            raise SaveFailed(
                f"{name} does not read back as it was written ({error}); older checkpoints are "
                "untouched. Test the directory with `mpitrain doctor --mpi`, and use "
                "coherent=False, mode='sharded' or another file system") from error
        except Unreadable as error:
            cause = described(error.__cause__ or error)
            if replaces:
                raise SaveFailed(f"{name} is not replaced, because the new one cannot be read "
                                 f"back: {cause}") from error
            LOG.warning("%s is saved without being read back: %s", name, cause)
        else:
            self._read_back = self._writes_work = True

    def victims(self, upto=inf):
        """Return the names that may go, oldest first. upto: the newest step that this run has.

        What lies beyond is damaged, or another run's: it takes no place of ours, and stays.
        """
        if not self._old(upto):
            return []
        names = [name for _, name in self._own(upto)]
        if not self._any_verified(self._newest(upto)) and not any(map(self._verify, names)):
            return []
        needed = self._newest_sound(names, 2) + self._newest_resumable(names)
        old = self._old(upto)  # again: one may have been pinned during the reading
        return [name for name in reversed(old) if name in names and name not in needed]

    def prune(self, upto=inf):
        """Remove the victims; return their names."""
        gone = self.victims(upto)
        for name in gone:
            self._remove(self.directory.set_aside(name))
            self.directory.abandon(name, False)
            self.directory.record("pruned", name)  # if the power fails it may be back, whole
        return gone

    def after_commit(self, name, step, size, seconds, parts=None):
        """Record and prune: the checkpoint is safe, so nothing here may fail the save."""
        details = {"step": step, "seconds": round(seconds, 3), "ranks": size, "parts": parts}
        with self._tidying(name):
            self._pin_milestones(step)
            details["keep"] = self.retention.keep
            others = [other for _, other in self.directory.checkpoints() if other != name]
            details["first"] = bool(self._claims and self._claims.begins_run(others))
        (self._claims or self.directory).record("saved", name, **details)
        if fence.is_superseded():
            return
        if environment().run_dir:
            outcome.write_saved(environment().run_dir, step, seconds)  # the run has come so far
        with self._tidying(name):
            self.directory.abandon(name, False)
            self.trust(name, self._read_back)
            self.directory.mark_latest(name)
            self._foreign = self._claims.protected() if self._claims else set()
            if self._old(step) and not (self._any_verified(self._newest(step))
                                        or self._is_small(name)):
                self._defer(self._tidying(name)(lambda: self.prune(step)))  # it has much to read
            else:
                self.prune(step)

    def _pin_milestones(self, step):
        keep_every = self._options[1]
        is_milestone = keep_every and step % keep_every == 0
        if steps := self.retention.milestones | ({step} if is_milestone else set()):
            for each in steps - self.directory.pinned_steps():
                self.directory.pin(each)

    @contextlib.contextmanager
    def _tidying(self, name):
        try:
            yield
        except (OSError, CheckpointError) as error:
            LOG.warning("%s is saved, but removing old checkpoints failed: "
                        "%s", name, described(error))
            self.directory.record("untidy", name, why=described(error))

    def _own(self, upto):
        """Return (step, name) of this run's checkpoints, newest first."""
        return [(step, name) for step, name in self.directory.checkpoints()
                if step <= upto and name not in self._foreign]

    def _newest(self, upto):
        """Return the names that stay because they are the newest."""
        names = [name for _, name in self._own(upto)]
        keep = self.retention.keep
        return names[:keep and max(2, keep)]

    def _old(self, upto):
        """Return the names that no option keeps, newest first."""
        keep, milestones = self.retention
        if keep is None:
            return []
        staying = milestones | self.directory.pinned_steps()
        return [name for step, name in self._own(upto)[keep:] if step not in staying]

    def _any_verified(self, names):
        with contextlib.suppress(FileNotFoundError):  # pruned by another job
            return any(self._verdicts.get(self._key(name)) == VERIFIED for name in names)
        return False

    def _is_small(self, name):
        return sum(size for _, size, _, _ in self._key(name)[1:]) < SMALL

    def _newest_sound(self, names, count):
        sound = []
        for name in names:
            if self._verdicts.get(self._key(name)) == WRITTEN or self._verify(name):
                sound.append(name)
                if len(sound) == count:
                    break
        return sound

    def _newest_resumable(self, names):
        """Return the newest of `names` with an optimizer that may be sound, in a list."""
        for name in names:
            if "optimizer" in self.parts_of(name) and self._newest_sound([name], 1):
                return [name]
        return []

    def _verify(self, name):
        """Return whether `name` verifies, reading it if that is not known. Raises Unreadable."""
        key = self._key(name)
        written = self._verdicts.get(key) == WRITTEN
        if written or key not in self._verdicts:
            verify = read_back if written and self._is_small(name) else verify_file
            try:
                verify(self.directory.file(name))
                self._verdicts[key] = VERIFIED
            except (Damaged, Diverged, Mismatch) as error:
                self._verdicts[key] = FAILED
                if written:
                    self._writes_work = False
                    LOG.warning("a new checkpoint is damaged, so older ones are kept: %s", error)
                    self.directory.record("damaged", name, why=str(error))
        return self._verdicts[key] == VERIFIED

    def _key(self, name):
        """Return what changes whenever the checkpoint does."""
        path = self.directory.file(name)
        paths = [path, *sorted(entry.path for entry in os.scandir(path))] if os.path.isdir(path) \
            else [path]
        states = [os.stat(each) for each in paths]
        return name, *((state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns)
                       for state in states)
