"""Keeps the copies of Python environments on a node.

    DIR/mpitrain-env-UID/       private to the user, and the same path on all nodes
        NAME-partial-RANDOM/    being written and locked by its writer, or being removed
        NAME-VERSION/           each launcher and rank that uses the copy holds a shared lock
            env/                the complete copy; replaced if it is damaged

NAME is a digest of the original's path, and VERSION of its listing. The file STAMP in a copy lists
its members, since cleaners of /tmp remove single files, and the node's boot ID, since a crash loses
what was not flushed. No process waits while it holds a lock: two jobs that lock the same nodes in a
different order would deadlock.
"""

import contextlib
import errno
import fcntl
import hashlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from mpitrain.utils import local_disk

PARTIAL, STAMP = "-partial-", ".mpitrain-staged"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def place(directory: str, prefix: str, version: str) -> Path:
    """Return the path of the copy of one version of the environment `prefix`."""
    name = hashlib.sha256(os.fsencode(prefix)).hexdigest()[:16]
    return Path(directory, f"mpitrain-env-{os.geteuid()}", f"{name}-{version}", "env")


def prepare(copy: Path) -> None:
    """Create the user's directory. Raises OSError if it is unfit."""
    local_disk.make_root(copy.parents[1])
    if os.statvfs(copy.parents[1]).f_flag & getattr(os, "ST_NOEXEC", 0):
        raise OSError(errno.EACCES, "the directory is mounted with noexec")


def hold(copy: Path) -> None:
    """Keep other jobs from removing `copy`, if it exists, until this process ends."""
    with contextlib.suppress(OSError):
        descriptor = os.open(copy.parent, os.O_RDONLY | os.O_DIRECTORY)
        os.set_inheritable(descriptor, True)
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)


def is_valid(copy: Path) -> bool:
    """Return whether all that was written to `copy` is unchanged. Programs may add caches."""
    with contextlib.suppress(OSError, ValueError):
        names, state = json.loads((copy / STAMP).read_bytes())
        return state == _state(copy, names)
    return False


def _state(copy: Path, names: list[str]) -> str:
    state = hashlib.sha256(BOOT_ID.read_bytes() if BOOT_ID.exists() else b"")
    with _opened(copy) as folder:
        for name in names:
            status = os.lstat(name, dir_fd=folder)
            state.update(b"%d %d " % (status.st_size, status.st_mtime_ns))
    return state.hexdigest()


def remove_unused(copy: Path, of_all_environments: bool = False) -> bool:
    """Remove partial and outdated copies that nobody holds; return whether one is being written."""
    is_writing = False
    for path in set(copy.parents[1].iterdir()) - {copy.parent}:
        is_same, is_partial = _name(path) == _name(copy.parent), PARTIAL in path.name
        if is_same or is_partial or of_all_environments:
            with contextlib.suppress(FileNotFoundError), _opened(path) as descriptor:
                if local_disk.try_lock(descriptor):  # renamed, so that no rank starts from a part
                    shutil.rmtree(path.rename(_partial_name(path)), ignore_errors=True)
                else:
                    is_writing |= is_same and is_partial
    return is_writing


@contextlib.contextmanager
def partial(copy: Path, nbytes: int) -> Iterator[Path]:
    """Yield a locked directory with room for `nbytes`, which is removed unless committed."""
    path = _partial_name(copy.parent)
    path.mkdir(0o700)
    with _opened(path) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            try:
                local_disk.check_space(descriptor, nbytes)
            except OSError:
                remove_unused(copy, of_all_environments=True)
                local_disk.check_space(descriptor, nbytes)
            yield path
        finally:
            shutil.rmtree(path, ignore_errors=True)


def commit(path: Path, names: list[str], copy: Path) -> None:
    """Make the partial copy `path`, with these files, `copy`, unless another job was faster."""
    names = [name for name in names if name != STAMP]  # the original may be a copy
    (path / STAMP).write_text(json.dumps([names, _state(path, names)]))
    copy.parent.mkdir(0o700, exist_ok=True)
    # A damaged copy may have users, so its name must be missing only for a moment.
    damaged = _partial_name(path)
    if copy.exists() and not is_valid(copy):
        copy.rename(damaged)
    try:
        path.rename(copy)
    except OSError:
        if not is_valid(copy):
            raise
    shutil.rmtree(damaged, ignore_errors=True)


def _name(path: Path) -> str:
    return path.name.partition("-")[0]


def _partial_name(beside: Path) -> Path:
    return beside.with_name(_name(beside) + PARTIAL + os.urandom(8).hex())


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
