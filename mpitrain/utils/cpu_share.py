"""Lets helper threads and processes use all of a rank's cores, if OpenMP has bound the main thread.

With OMP_PROC_BIND or OMP_PLACES, GNU's OpenMP binds the thread that loads it to the first place,
which is usually one core (GCC, libgomp/config/linux/affinity.c, `gomp_init_affinity`). Whatever
that thread starts inherits this core, and would take turns with the training step on it.
"""

import contextlib
import ctypes
import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

Mask = frozenset[int]
_assigned: Mask | None = None


def assign(share: Mask) -> None:
    """Record this rank's part of the places, if OpenMP was loaded before they were divided."""
    global _assigned
    _assigned = share


def find() -> Mask:
    """Return the CPUs for a helper of the calling thread; none if the system does not tell."""
    if not hasattr(os, "sched_getaffinity"):
        return frozenset()
    mask = frozenset(os.sched_getaffinity(0))
    places = _find_places(_cached_runtimes("torch" in sys.modules))
    if not places or mask != places[0]:  # the program or mpitrain has chosen this mask
        return mask
    return _assigned or mask.union(*places)


@contextlib.contextmanager
def all_cores() -> Iterator[None]:
    """Run the block on all of the rank's cores. Threads and processes that it starts keep them.

    Also a decorator, for the function that a helper thread runs. Without binding it does nothing.
    """
    runtimes = _cached_runtimes("torch" in sys.modules)
    if not runtimes:
        yield
        return
    before, share = frozenset(os.sched_getaffinity(0)), find()
    # OpenMP binds any thread to the first place when it first meets it, as in a parallel kernel of
    # torch (libgomp/team.c, `gomp_team_start`). This query has it do that here instead
    # (libgomp/icv.c).
    for runtime in runtimes:
        runtime.omp_get_place_num()
    _move(share)
    try:
        yield
    finally:
        _move(before)


def openmp_places() -> list[Mask]:
    """Return the places of GNU's OpenMP, if it is loaded. Other runtimes bind at first use."""
    return _find_places(_find_runtimes())


def _find_runtimes() -> list[ctypes.CDLL]:
    """Return the loaded copies of GNU's OpenMP that bind threads. Wheels bring their own."""
    with contextlib.suppress(OSError, AttributeError):
        mapped = Path("/proc/self/maps").read_text(errors="surrogateescape")
        paths = set(re.findall(r" (/.*/libgomp[^/\s]*)$", mapped, re.MULTILINE))
        runtimes = [ctypes.CDLL(path, os.RTLD_NOLOAD) for path in paths]
        return [runtime for runtime in runtimes if runtime.omp_get_num_places()]
    return []


@cache
def _cached_runtimes(has_torch: bool) -> list[ctypes.CDLL]:
    """Search once before torch is imported, and once after: it takes milliseconds."""
    return _find_runtimes()


def _find_places(runtimes: list[ctypes.CDLL]) -> list[Mask]:
    """Return the places of the copy that was loaded first, for only it has seen the whole mask."""
    found = [[_place(each, n) for n in range(each.omp_get_num_places())] for each in runtimes]
    return max(found, key=len, default=[])


def _place(runtime: ctypes.CDLL, number: int) -> Mask:
    cpus = (ctypes.c_int * runtime.omp_get_place_num_procs(number))()
    runtime.omp_get_place_proc_ids(number, cpus)
    return frozenset(cpus)


def _move(mask: Mask) -> None:
    with contextlib.suppress(OSError):  # a sandbox may forbid this
        os.sched_setaffinity(0, mask)
