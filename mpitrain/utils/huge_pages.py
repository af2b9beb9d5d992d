"""Asks the kernel for huge pages for a new, large result, as numpy does for its arrays.

malloc maps such a tensor anew each time. With ordinary pages, the faults of the first write take
several times as long as the collective that fills it.
"""

import ctypes
import mmap
from functools import cache

MIN_BYTES = 4 << 20


def advise(address: int, nbytes: int) -> None:
    """Give the hint for memory that nothing has written yet. The kernel may ignore it."""
    if hasattr(mmap, "MADV_HUGEPAGE"):  # only Linux has it
        start = address + -address % mmap.PAGESIZE
        length = (address + nbytes - start) // mmap.PAGESIZE * mmap.PAGESIZE
        _libc().madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), mmap.MADV_HUGEPAGE)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
