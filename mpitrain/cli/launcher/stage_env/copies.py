"""Keeps the copies of one Python environment on a node.

    DIR/mpitrain-env-UID/       private to the user, and the same path on all nodes
        PATH_DIGEST/            one environment
            partial-RANDOM/     being written and locked by its writer, or being removed
            VERSION/            a complete copy; each rank that uses it holds a shared lock

VERSION is the digest of the original's listing. The file STAMP in a copy holds the digest of the
copy's own listing, since cleaners of /tmp remove single files, and the node's boot ID, since a
crash loses what was not flushed. No process waits while it holds a lock: two jobs that lock the
same nodes in a different order would deadlock.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from mpitrain.cli.launcher.stage_env import archive
from mpitrain.utils import local_disk

PARTIAL, STAMP = "partial-", ".mpitrain-staged"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def place(directory: str, prefix: str, version: str) -> Path:
    """Return the path of the copy of one version of the environment `prefix`."""
    folder = hashlib.sha256(os.fsencode(prefix)).hexdigest()[:16]
    return Path(directory, f"mpitrain-env-{os.geteuid()}", folder, version)


def prepare(copy: Path) -> None:
    """Create the directories above `copy`. Raises OSError if they are unfit."""
    local_disk.make_root(copy.parents[1])
    copy.parent.mkdir(0o700, exist_ok=True)
    if os.statvfs(copy.parent).f_flag & getattr(os, "ST_NOEXEC", 0):
        raise OSError(errno.EACCES, "the directory is mounted with noexec")


def is_valid(copy: Path) -> bool:
    """Return whether `copy` is still as it was written."""
    with contextlib.suppress(OSError):
        return (copy / STAMP).read_bytes() == _stamp(copy)
    return False


def _stamp(copy: Path) -> bytes:
    members = (member for member in archive.scan(os.path.realpath(copy)) if member.name != STAMP)
    return archive.digest(members).encode() + (BOOT_ID.read_bytes() if BOOT_ID.exists() else b"")


def remove_unused(copy: Path) -> bool:
    """Remove the other copies that nobody holds; return whether one is being written."""
    is_writing = False
    for path in set(copy.parent.iterdir()) - {copy}:
        with contextlib.suppress(FileNotFoundError), _opened(path) as descriptor:
            if local_disk.try_lock(descriptor):
                _remove(path)
            else:
                is_writing |= path.name.startswith(PARTIAL)
    return is_writing


@contextlib.contextmanager
def partial(copy: Path, nbytes: int) -> Iterator[Path]:
    """Yield a locked directory with room for `nbytes`, which is removed unless committed."""
    path = _partial_name(copy)
    path.mkdir(0o700)
    with _opened(path) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            local_disk.check_space(descriptor, nbytes)
            yield path
        finally:
            shutil.rmtree(path, ignore_errors=True)


def commit(path: Path, copy: Path) -> None:
    """Make the partial copy `path` the valid `copy`, unless another job was faster."""
    (path / STAMP).write_bytes(_stamp(path))
    # A damaged copy may have users, so its name must be missing only for a moment.
    damaged = _partial_name(copy)
    if copy.exists() and not is_valid(copy):
        copy.rename(damaged)
    try:
        path.rename(copy)
    except OSError:
        if not is_valid(copy):
            raise
    shutil.rmtree(damaged, ignore_errors=True)


def _remove(path: Path) -> None:
    """Rename first, so that no rank starts from a part."""
    shutil.rmtree(path.rename(_partial_name(path)), ignore_errors=True)


def _partial_name(beside: Path) -> Path:
    return beside.with_name(PARTIAL + os.urandom(8).hex())


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
