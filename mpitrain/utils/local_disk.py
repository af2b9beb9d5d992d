"""The rules that staged datasets and staged Python environments have in common."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from typing import BinaryIO, NamedTuple

from mpitrain.utils import filesystem, node_state

RESERVE_NBYTES = 1 << 30  # stays free for other uses of the disk, or a twentieth of a small one
STALL_SECONDS = 300.0  # a process whose copy has not grown for so long may be suspended
SHARED_TYPES = frozenset(
    {"beegfs", "ceph", "cifs", "dvs", "gpfs", "lustre", "nfs", "nfs4", "panfs", "smb3", "wekafs"}
)


class Version(NamedTuple):
    """What changes when a file is written or replaced. No device number: nodes differ in it."""

    inode: int
    nbytes: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, path: str) -> Version:
        """Return the current version. Unlike stat, open bypasses NFS's attribute cache."""
        with open(path, "rb", buffering=0) as file:
            return cls.of_open(file)

    @classmethod
    def of_open(cls, file: BinaryIO) -> Version:
        status = os.fstat(file.fileno())
        return cls(status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)

    @property
    def tick_seconds(self) -> float:
        """How long two writes can be apart and yet get the same time stamp."""
        return 0.02 if self.ctime_ns % 10**9 else 2.0  # Lustre stores whole seconds


def reason(error: OSError) -> str:
    return f"{error.strerror}: {str(error.filename)!r}" if error.filename else str(error.strerror)


def make_root(root: Path) -> None:
    """Create the private directory. A copy per node would only fill a shared file system."""
    kind = filesystem.mount_type(next(filter(os.path.exists, root.parents)))
    if kind in SHARED_TYPES:
        raise OSError(errno.EXDEV, f"the directory is on {kind}, not on a disk of the node")
    node_state.make_private(str(root))


def try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def check_space(descriptor: int, nbytes: int) -> None:
    """Raise OSError unless `nbytes` fit on the disk of an open file or directory."""
    disk = os.fstatvfs(descriptor)
    total, free = disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
    needed = nbytes + min(RESERVE_NBYTES, total // 20)
    if total and free < needed:  # a tmpfs without a limit reports no blocks
        text = f"no space left: {free / 2**20:.1f} MiB are free, {needed / 2**20:.1f} are needed"
        raise OSError(errno.ENOSPC, text)
