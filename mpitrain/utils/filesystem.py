"""Access to files that several nodes share, assuming no more than close-to-open consistency.

NFS promises only that a file closed on one node is up to date when another node opens it
afterwards. So a file has one writer and is replaced by rename, readers open it for every read,
and a name that another node may have created is looked up past the `LookupCache`.

Other users may be able to write to these directories. A file with a predictable name is therefore
opened with `open_regular`, or replaced with `replace_file`; neither follows a link.
"""

import contextlib
import errno
import os
import stat
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

# Types on which concurrent writes to different bytes of one page all survive: local ones have one
# page cache, and the parallel ones keep their clients' caches coherent with locks.
COHERENT = frozenset(
    {"btrfs", "ext2", "ext3", "ext4", "overlay", "tmpfs", "xfs", "zfs", "gpfs", "lustre"}
)
STALE_REOPENS = 3
REFRESH_SECONDS = 1.0  # limits the load on the file server


class LookupCache:
    """The names that this node believes to be missing from a directory.

    An NFS client caches a failed lookup for up to a minute (acdirmax), or until the directory is
    opened. Source: Linux, fs/nfs/dir.c.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._refreshed = -REFRESH_SECONDS

    def refresh(self) -> None:
        """Drop the cached failures, at most once in REFRESH_SECONDS."""
        now = time.monotonic()
        if now - self._refreshed >= REFRESH_SECONDS:
            self._refreshed = now
            with contextlib.suppress(OSError):  # the caller's own lookup reports it
                os.close(os.open(self._directory, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)))


def mount_type(path: str | Path) -> str:
    """Return the type of the file system that holds `path`, such as "nfs4", or "unknown"."""
    with contextlib.suppress(OSError, IndexError):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            info = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
        finally:
            os.close(descriptor)
        mount_id = info.partition(b"mnt_id:")[2].split()[0]
        for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
            if line.split()[0] == mount_id:
                return os.fsdecode(line.partition(b" - ")[2].split()[0])
    return "unknown"


def is_coherent(mount_types: Iterable[str], node_count: int) -> bool:
    """Return whether ranks that have mounted these types may write one file concurrently."""
    return node_count == 1 or COHERENT.issuperset(mount_types)


def revalidate(path: str | Path) -> None:
    """Make `path` visible if this node has cached that it, or a directory above it, is missing."""
    if not os.path.exists(path):
        for parent in reversed(Path(path).absolute().parents):
            LookupCache(str(parent)).refresh()


def replace_file(path: str | Path, data: bytes, durable: bool = False, mode: int = 0o666) -> None:
    """Write a small file atomically; with `durable`, fsync it first."""
    path = Path(path)
    temporary = path.with_name(f".{path.name}.{os.urandom(6).hex()}")  # pids repeat across nodes
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(temporary, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            temporary.unlink()
        error.filename = error.filename or str(path)  # a failed write names no file
        raise


def read_file(path: str | Path, limit: int | None = None) -> bytes:
    """Read a small file, or its first `limit` bytes.

    On NFS the handle goes stale if another node replaces the file: it is then opened again, after
    the directory, or the client would find the same handle in its cache.
    """
    for _ in range(STALE_REOPENS):
        try:
            return _read_regular(path, limit)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
        LookupCache(str(Path(path).parent)).refresh()
    return _read_regular(path, limit)


def _read_regular(path: str | Path, limit: int | None) -> bytes:
    with open(open_regular(path, os.O_RDONLY), "rb") as file:
        too_long = limit is not None and os.fstat(file.fileno()).st_size > limit
        return file.read(limit if too_long else -1)


def open_regular(path: str | Path, flags: int, mode: int = 0o666) -> int:
    """Like `os.open`, for a file whose name the job chooses; also an `opener` for `open`.

    The directories above the file may be links. A colleague's file is accepted, because groups
    share run directories, but not in a sticky directory such as /tmp.

    Raises:
        PermissionError: `path` is a symbolic link, a FIFO, a device, or such a foreign file.
    """
    try:
        descriptor = os.open(path, flags & ~os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK, mode)
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.ENXIO):  # a link; a FIFO that nobody reads
            raise _refusal(path, "not a regular file") from None
        raise
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise _refusal(path, "not a regular file")
        if status.st_uid != os.geteuid():
            parent = os.stat(Path(path).parent)
            public = parent.st_mode & stat.S_ISVTX and parent.st_uid != status.st_uid
            if public and not is_own(path, status):
                raise _refusal(path, f"owned by another user (uid {status.st_uid})")
        os.set_blocking(descriptor, True)
        if flags & os.O_TRUNC and status.st_size:
            os.ftruncate(descriptor, 0)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def is_own(path: str | Path, status: os.stat_result) -> bool:
    """Return whether the file at `path`, which has this `status`, belongs to this user.

    NFS may store another id than the user's (root_squash, id mapping); a new file shows which.
    """
    if status.st_uid == os.geteuid():
        return True
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=Path(path).parent) as new:
        return status.st_uid == os.fstat(new.fileno()).st_uid
    return False


def _refusal(path: str | Path, reason: str) -> PermissionError:
    return PermissionError(errno.EPERM, f"{reason}; remove it, or use another directory", str(path))


def make_directory(path: str | Path) -> None:
    """Create a directory whose name the job chooses, unless it exists. A link is refused."""
    if not is_directory(path):
        if os.path.islink(path):
            raise _refusal(path, "a symbolic link")
        os.makedirs(path, exist_ok=True)


def is_directory(path: str | Path) -> bool:
    """Return whether `path` is a directory, and not a link to one."""
    try:
        return stat.S_ISDIR(os.lstat(path).st_mode)
    except OSError:
        return False


def is_private_directory(path: str | Path) -> bool:
    """Return whether `path` is a directory, not a link, to which only this user can write."""
    try:
        status = os.lstat(path)
    except OSError:
        return False
    writable = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISDIR(status.st_mode) and not writable and is_own(path, status)
