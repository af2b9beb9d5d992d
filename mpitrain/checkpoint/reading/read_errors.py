"""Distinguishes a damaged checkpoint from one that cannot be read in this environment.

Only damage lets a run resume from an older checkpoint.
"""

import contextlib
import errno
import os
import re
from collections.abc import Iterator

from mpitrain.errors import Damaged, Error, Unreadable

# A part of the checkpoint is missing, or it holds an offset that no file can have.
DAMAGE = {errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EINVAL, errno.EOVERFLOW}
MEMORY_REMEDY = "raise `ulimit -d`, `ulimit -v` or the job's memory"
REMEDIES = {
    errno.EMFILE: "raise `ulimit -n`",
    errno.ENOMEM: MEMORY_REMEDY,
    errno.EAGAIN: "raise `ulimit -u`",
    errno.EACCES: "check its permissions",
}


def error_number(error: Exception) -> int | None:
    """Return the errno behind an exception. HDF5 and torch give it only in the message."""
    if isinstance(error, OSError) and error.errno:
        return error.errno
    if isinstance(error, MemoryError) or re.search("allocation failed|allocate memory", str(error)):
        return errno.ENOMEM
    match = re.search(r"\berrno = (\d+)", str(error))
    return int(match[1]) if match else None


def unreadable(name: str, cause: str, remedy: str) -> Unreadable:
    return Unreadable(
        f"{name} cannot be read, but may be intact: {cause}; {remedy}, or move it "
        "away to resume from an older checkpoint"
    )


@contextlib.contextmanager
def reading(name: str, listed: bool = True) -> Iterator[None]:
    """Turn system errors into Damaged or Unreadable.

    `listed` means that rank 0 has found all files, so a missing one is a fault of this node.
    """
    try:
        yield
    except EOFError as error:
        raise Damaged(f"{name}: {error}") from error
    except Exception as error:
        number = error_number(error)
        if isinstance(error, Error) or not number:
            raise
        if number in DAMAGE and not listed:
            raise Damaged(f"{name}: {os.strerror(number)}") from error
        remedy = REMEDIES.get(number, "check the file system")
        raise unreadable(name, os.strerror(number).lower(), remedy) from error
