"""Which old checkpoints go: keep the newest `keep`, every `keep_every`-th step, and the pinned.

Never one of the newest two that verify: if the newest turn out to be damaged there must be
something behind them. A checkpoint that this process wrote counts as one of the two unread. But
nothing is removed unless one that stays was read in full: the first of a run is read back, and a
newer one is read before that one goes. Verdicts are remembered by inode, size and times.
"""

import contextlib
import os
from math import inf

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.reading.verify import read_back, verify_file
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.config import environment
from mpitrain.errors import CheckpointError, Damaged, Mismatch, SaveFailed, Unreadable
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
        self.directory, self.keep, self.keep_every = directory, keep, keep_every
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
        needed = self._newest_sound(names, 2)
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

    def after_commit(self, name, step, size, seconds):
        """Record and prune: the checkpoint is safe, so nothing here may fail the save."""
        self.directory.record("saved", name, step=step, seconds=round(seconds, 3), ranks=size,
                              **(self._claims.me if self._claims else {}))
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
        return names[:self.keep and max(2, self.keep)]

    def _old(self, upto):
        """Return the names that no option keeps, newest first."""
        if self.keep is None:
            return []
        return [name for step, name in self._own(upto)[self.keep:]
                if not (self.keep_every and step % self.keep_every == 0)
                and not self.directory.pinned(step)]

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

    def _verify(self, name):
        """Return whether `name` verifies, reading it if that is not known. Raises Unreadable."""
        key = self._key(name)
        written = self._verdicts.get(key) == WRITTEN
        if written or key not in self._verdicts:
            verify = read_back if written and self._is_small(name) else verify_file
            try:
                verify(self.directory.file(name))
                self._verdicts[key] = VERIFIED
            except (Damaged, Mismatch) as error:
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
