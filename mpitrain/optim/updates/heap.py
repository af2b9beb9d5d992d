"""The heap: memory that was freed and that the C library keeps, given back to the system.

When gradients and parameters have moved into their arenas, when an update has made its state, and
when state has moved between ranks, not in every step: what these leave behind is of other lengths
than what comes later, and would stay with the process to the end.
"""

import ctypes


def trim():
    """Give back whole pages of freed memory, where the C library can (glibc). Milliseconds."""
    try:
        give_back = ctypes.CDLL(None).malloc_trim
    except (AttributeError, OSError):  # another C library
        return
    give_back(0)
