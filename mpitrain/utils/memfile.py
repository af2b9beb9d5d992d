"""Anonymous in-memory files, for bytes that another process maps or that C code writes."""

import ctypes
import os

CLOSE_ON_EXEC = 1


def create(name: str) -> int:
    """Return the descriptor of an empty file that /proc shows as `name`. Raises OSError."""
    # os.memfd_create is missing from a Python built for an old libc, such as conda-forge's
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return descriptor
