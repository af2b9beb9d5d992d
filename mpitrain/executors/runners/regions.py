"""Allocates host tensors that the other ranks of the node can map; see native/regions.h.

A collective on such tensors works in place, without copies through the shared slots. Allocation is
local: each collective finds out by itself whether all ranks' operands are mapped.
"""

from __future__ import annotations

import ctypes
import os
import resource
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpitrain.utils.log import note

if TYPE_CHECKING:
    import torch

MIN_BYTES = 64 << 10  # a smaller tensor is not worth a file descriptor


@dataclass
class _Allocator:
    library: Any = None  # the native part; None if allocation is off
    may_note: bool = False


_allocator = _Allocator()


def configure(library: Any, may_note: bool = False) -> None:
    """Allocate with the native `library`, or not at all. `may_note`: report the first failure."""
    _allocator.library, _allocator.may_note = library, may_note


def zeros(count: int, dtype: torch.dtype) -> torch.Tensor | None:
    """Return a flat tensor of zeros that peers can map, or None if ordinary memory must do."""
    import torch

    library, nbytes = _allocator.library, count * dtype.itemsize
    if library is None or nbytes < MIN_BYTES:
        return None
    if nbytes > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
        return None  # the kernel refuses this for ordinary memory, but not for a file
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        _note("the other ranks' buffers would count against `ulimit -v`; remove that limit")
        return None
    address = ctypes.c_void_p()
    if error := library.mt_region_allocate(nbytes, _must_reserve(), ctypes.byref(address)):
        _note(
            f"cannot allocate a mapped buffer of {nbytes} bytes ({os.strerror(error)}); "
            "check `ulimit -f -n`, keep fewer than 128 such buffers"
        )
        return None
    memory = (ctypes.c_char * nbytes).from_address(address.value or 0)
    # Not at exit, where collectives may still be in flight.
    weakref.finalize(memory, library.mt_region_free, address).atexit = False
    return torch.frombuffer(memory, dtype=dtype)


def _must_reserve() -> bool:
    """Return whether overcommit may be off. A write could then fail with SIGBUS."""
    try:
        return Path("/proc/sys/vm/overcommit_memory").read_text().strip() == "2"
    except OSError:
        return True


def _note(cause: str) -> None:
    if _allocator.may_note:
        _allocator.may_note = False
        note(
            f"mpitrain: collectives within a node copy their data: {cause}, or set "
            "MPITRAIN_MAPPED_BUFFERS=0 to hide this note"
        )
