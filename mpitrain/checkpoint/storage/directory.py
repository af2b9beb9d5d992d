"""The directory of checkpoints: what is in it, what may go, and what happened there.

Not the checkpoints themselves: see `save` and `load`. Only rank 0 uses this, apart from `probe`.
"""

import contextlib
import glob
import json
import os
import re
import socket
import time

from mpitrain.checkpoint.format.layout import SHARED_RUN, file_name, step_of
from mpitrain.checkpoint.storage import aside, fence, files
from mpitrain.checkpoint.storage.history import History
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.utils import filesystem, processes
from mpitrain.utils.log import get_logger

LOG = get_logger("mpitrain.checkpoint")
FOREIGN_STALE = 48 * 3600  # seconds after which another host's unfinished file is taken for dead
STEPS_SHOWN = 30


class Directory:
    """A directory of checkpoints on a file system that all ranks share."""

    def __init__(self, path):
        self.path = os.path.abspath(os.fspath(path))
        self.read_only = False
        self.history = History(self.path)

    def prepare(self):
        """Make the directory, remove what dead saves left; return a token for `probe`."""
        os.makedirs(self.path, exist_ok=True)
        token = fence.temporary_name("probe")
        with open(self.file(token), "xb"):
            pass
        self.sweep(os.stat(self.file(token)).st_mtime)  # the new file has refreshed NFS's listing
        return token

    def probe(self, token):
        """Raise OSError unless this rank can write to the file that rank 0 made here.

        Returns the type of the file system, as this rank has mounted it.
        """
        filesystem.revalidate(self.file(token))
        os.close(os.open(self.file(token), os.O_WRONLY))
        return filesystem.mount_type(self.path)

    def file(self, name):
        """Return the path of `name` in here."""
        return os.path.join(self.path, name)

    def checkpoints(self):
        """Return (step, name) of all, sound or not: highest step first, but the abandoned last."""
        found = self._names()
        return sorted(((step_of(name), name) for name in found if step_of(name) is not None),
                      key=lambda pair: (_marker(pair[1]) not in found, pair), reverse=True)

    def require(self, step):
        """Raise UsageError unless there is a checkpoint of `step`."""
        steps = sorted(other for other, _ in self.checkpoints())
        if step not in steps:
            shown = ", ".join(map(str, steps[-STEPS_SHOWN:])) or "none"
            raise UsageError(f"there is no checkpoint of step {step} in {self.path}; its steps: "
                             + "..., " * (len(steps) > STEPS_SHOWN) + shown)

    def abandoned(self):
        """Return the names of the checkpoints after which the run has gone back to a lower step."""
        found = self._names()
        return {name for name in found if _marker(name) in found}

    def abandon(self, name, abandoned=True):
        """Mark a checkpoint as abandoned, or no longer."""
        self._mark(_marker(name), abandoned)

    def go_back(self, step, names):
        """Abandon `names`, which are later than `step`. The first goes last, as a load takes it."""
        for name in reversed(names):
            try:
                self.abandon(name)
            except OSError as error:
                LOG.warning("load() would choose %s instead of step %d, as it cannot be marked as "
                            "abandoned: %s", self.file(name), step, error)
                return
            LOG.info("the run has gone back to step %d, so load() passes over %s", step, name)

    def warn_if_behind(self, step):
        """Warn if this is a shared run that has more rounds than its checkpoint `step`."""
        if not os.path.exists(self.file(SHARED_RUN)):
            return
        names = glob.glob("*", root_dir=self.file("verdicts"))
        rounds = 1 + max(map(int, filter(str.isdecimal, names)), default=-1)
        if rounds > step:
            LOG.warning("%s has the weights after %d of the shared run's %d rounds; a job saves "
                        "the newest when it leaves `with run.join(sampler):`",
                        self.file(file_name(step)), step, rounds)

    def _names(self):
        try:
            return set(os.listdir(self.path))
        except FileNotFoundError:
            return set()

    def temporary(self, step, owner=None):
        """Return a name for a save of `step` that is under way; owner: who writes it, if not us."""
        fence.check(f"save {file_name(step)}")  # spares the writing; `job.publish` checks again
        return fence.temporary_name(file_name(step), owner)

    def set_aside(self, name):
        """Take a checkpoint's name away, so that none is ever seen in part; return where it is."""
        nameless = self.file(fence.temporary_name(name))
        if fence.own_attempt() is None:
            files.rename(self.file(name), nameless)
            return nameless
        os.mkdir(nameless)  # once the next attempt has removed it, the rename fails
        try:
            fence.check(f"remove {name}")
            files.rename(self.file(name), os.path.join(nameless, name))
        except (OSError, SaveFailed):
            files.clean_up(nameless)
            raise
        return nameless

    def move_aside(self, names, label):
        """Move checkpoints, in order and with their marks, to a new subfolder; return its path."""
        marked = [each for name in names for each in (name, _marker(name), _pin(step_of(name)))]
        folder = aside.move_aside(self.path, marked, label)
        for name in names:
            self.record("moved", name, to=os.path.basename(folder))
        return folder

    def sweep(self, now):
        """Remove temporary files whose owner is dead. now: seconds by the file system's clock."""
        superseded = fence.remove_superseded(self.path)
        for name in os.listdir(self.path):
            replaced = re.fullmatch(rf"\.tmp-.*-(step-\d+\.h5){re.escape(files.REPLACED)}", name)
            if replaced and not os.path.exists(self.file(replaced[1])):
                LOG.warning("restoring %s: the save that replaced it did not finish", replaced[1])
                with contextlib.suppress(FileNotFoundError):  # another process was faster
                    os.rename(self.file(name), self.file(replaced[1]))
            elif name in superseded or (name.startswith(".tmp-") and self._dead(name, now)):
                LOG.info("removing %s, left by a save that did not finish", name)
                files.clean_up(self.file(name))  # another user's may have to stay

    def _dead(self, name, now):
        host, _, rest = name.removeprefix(".tmp-").rpartition("@")
        owner = rest.split("-", 1)[0]
        try:
            age = now - os.stat(self.file(name)).st_mtime
            if host != socket.gethostname() or not owner.isdigit():
                return age > FOREIGN_STALE
            os.kill(int(owner), 0)
            with contextlib.suppress(OSError):
                return processes.read_stat(int(owner)).state == "Z"  # dead, not waited for
        except FileNotFoundError:
            return False
        except ProcessLookupError:
            return True
        except PermissionError:
            pass
        return False

    def mark_latest(self, name):
        """Write the hint `latest`."""
        temporary = self.file(fence.temporary_name("latest"))
        try:
            files.write_small(self.file("latest"), name.encode() + b"\n", temporary,
                              lambda: fence.check(f"mark {name} as the latest"))
        except SaveFailed:
            files.clean_up(temporary)
            raise

    def record(self, event, name, **details):
        """Add a line to the history; never a reason to fail."""
        if self.read_only:
            return
        line = json.dumps({"time": round(time.time(), 3), "event": event, "checkpoint": name,
                           **details}) + "\n"
        try:
            descriptor = filesystem.open_regular(self.history.path,
                                                 os.O_WRONLY | os.O_APPEND | os.O_CREAT)
            try:
                os.write(descriptor, line.encode())
            finally:
                os.close(descriptor)
        except OSError as error:
            LOG.warning("cannot write history.jsonl: %s", error)

    def pinned(self, step):
        """Say whether pruning must leave the checkpoint of `step`."""
        return os.path.exists(self.file(_pin(step)))

    def pinned_steps(self):
        """Return the steps that are `pinned`, of those that have a checkpoint."""
        found = self._names()
        return {step for step in map(step_of, found) if step is not None and _pin(step) in found}

    def pin(self, step, pinned=True):
        """Pin the checkpoint of `step`, or no longer."""
        self._mark(_pin(step), pinned)

    def _mark(self, name, present):
        path = self.file(name)
        if present:
            with open(path, "a", opener=filesystem.open_regular):
                pass
        else:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)


def checkpoints_of_run(path):
    """Return `path`, or its subfolder `checkpoints` if it has one, and no checkpoints itself."""
    inside = os.path.join(path, "checkpoints")
    return inside if os.path.isdir(inside) and not Directory(path).checkpoints() else path


def _marker(name):
    return name.removesuffix(".h5") + ".abandoned"


def _pin(step):
    return f"step-{step:08d}.pin"
