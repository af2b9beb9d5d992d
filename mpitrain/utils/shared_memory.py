"""Sizes the shared memory of a node's ranks, and compares it with the free space in /dev/shm.

The slots are those of `executors.runners.node`. Their sizes are here because the launcher needs
them without importing numpy.
"""

import os

WHERE = "/dev/shm"
REMEDY = "remove stale files, enlarge it (docker: --shm-size), or start fewer ranks on a node"
MOST = 256  # ranks of a node that can share slots; beyond, their size would grow quadratically
CHUNK = 256 << 10  # bytes exchanged at a time: with its slots it stays in the second-level cache
CROWDED = 1 << 20  # the same where ranks share cores: there each exchange is a change of process
BUDGET = 16 << 20  # bytes of one set of slots: many ranks get smaller chunks,
MIN_CHUNK = 64 << 10  # but not so small that they only wait for each other
BRIEF = 16 << 10  # SHORT of native/exchange.h: bytes that every rank gives in one step
LINE = 128  # LINE of native/exchange.h
SETS = 4  # of plain training: one each for the program's calls and for control, two for buckets


def slot_chunk(ranks: int, chunk: int) -> int:
    """Return the bytes that `ranks` ranks exchange at a time: whole LINEs for each rank."""
    unit = LINE * ranks
    return max(unit, min(chunk, max(MIN_CHUNK, BUDGET // (3 * ranks))) // unit * unit)


def slots_nbytes(ranks: int, cores: int) -> int:
    """Return about how many bytes of slots plain training takes on a node."""
    if not 1 < ranks <= MOST:
        return 0
    chunk = slot_chunk(ranks, CHUNK if ranks <= cores else CROWDED)
    return SETS * 2 * ((ranks + 1) * chunk + ranks * BRIEF)


def library_nbytes(ranks: int, vendor: str) -> tuple[int, int]:
    """Return about how many bytes the MPI library needs on a node: in MPI_Init, and afterwards.

    MPICH 5 keeps 1 MiB a rank and its UCX 4.1 MiB, but crashes in MPI_Init with up to 7 MiB a
    rank; UCX's part is counted twice for that. The same is assumed of unknown libraries.
    Open MPI 5 wants to see 16 MiB free, but its files are sparse.
    """
    if vendor.startswith("Open MPI"):
        return (16 << 20) + ranks * (256 << 10), ranks * (256 << 10)
    return ranks * (9500 << 10), ranks * (5300 << 10)


def space() -> tuple[int, int]:
    """Return the free and the total bytes of /dev/shm; zeros if there is none."""
    try:
        found = os.statvfs(WHERE)
    except OSError:
        return 0, 0
    if not found.f_blocks:  # a tmpfs with size=0, which has no limit but the memory
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return memory, memory
    return found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize


def shortage(free: int, ranks: int, cores: int, vendor: str) -> str:
    """Say what `ranks` ranks of a node need if `free` bytes are too few; else return ''. Pure."""
    starting, running = library_nbytes(ranks, vendor)
    need = max(starting, running + slots_nbytes(ranks, cores))
    if ranks < 2 or free >= need:
        return ""
    effect = "so collectives may use slower messages"
    if free < starting:
        effect = f"and {vendor} may crash with less than {mib(starting)}"
    return f"{ranks} ranks need about {mib(need)} MiB, {effect}"


def warning(ranks: int, cores: int, vendor: str) -> str:
    """Return a warning if this node's /dev/shm is too small for `ranks` ranks, else ''.

    It is no error: the need is an estimate, and MPI libraries can fall back to other transports.
    """
    free, total = space()
    if total and (need := shortage(free, ranks, cores, vendor)):
        return f"{WHERE} on {os.uname().nodename} has {free >> 20} MiB free, but {need}; {REMEDY}"
    return ""


def mib(nbytes: int) -> int:
    """Return the bytes in MiB, rounded up."""
    return -(-nbytes >> 20)
