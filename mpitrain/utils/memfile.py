"""A file in memory, without a name: for bytes that another process maps, or C code writes."""

import ctypes
import os

CLOSE_ON_EXEC = 1


def create(name: str) -> int:
    """Return the descriptor of a new, empty one; `name` is what /proc shows. Raises OSError.

    The C library is asked: os.memfd_create is missing from a Python that was built for an older
    one, as conda-forge's is.
    """
    file = int(ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), CLOSE_ON_EXEC))
    if file < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return file
