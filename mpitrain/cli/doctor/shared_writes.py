"""Tests what a directory does with writes from several nodes, with mpi4py alone."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from mpitrain.checkpoint.storage import files
from mpitrain.utils import filesystem

if TYPE_CHECKING:
    from mpi4py.MPI import Comm

RECORD = 100  # bytes that each rank writes, so that neighbours share a page


def write_own_files(comm: Comm, prefix: Path) -> str:
    """Write one file per rank, and read a distant rank's. Collective; returns the error or ""."""
    peer = (comm.rank + comm.size // 2) % comm.size
    mine = Path(f"{prefix}.{comm.rank}")
    return _run(
        comm,
        lambda: filesystem.replace_file(mine, _record(comm.rank), durable=True),
        lambda: _check(Path(f"{prefix}.{peer}"), 0, peer),
        mine.unlink,
    )


def write_one_file(comm: Comm, path: Path) -> str:
    """Write adjacent records of one file from all ranks, and read them back. Collective.

    Every node caches the page before any writes to it, so one that writes whole pages back
    overwrites the records of another. Returns the error on this rank, or "".
    """
    offset, descriptor = comm.rank * RECORD, -1

    def create() -> None:
        if comm.rank == 0:
            path.write_bytes(bytes(comm.size * RECORD))

    def cache_page() -> None:
        nonlocal descriptor
        descriptor = os.open(path, os.O_RDWR)
        os.pread(descriptor, RECORD, offset)

    def flush() -> None:
        if descriptor >= 0:
            with open(descriptor, "rb") as file:
                os.fsync(file)

    def write() -> None:
        os.pwrite(descriptor, _record(comm.rank), offset)

    return _run(comm, create, cache_page, write, flush, lambda: _check(path, offset, comm.rank))


def _run(comm: Comm, *phases: Callable[[], object]) -> str:
    """Run the phases with a barrier after each; return the first error."""
    problem = ""
    for phase in phases:
        try:
            phase()
        except OSError as error:
            problem = problem or error.strerror or str(error)
        comm.Barrier()
    return problem


def _record(rank: int) -> bytes:
    return str(rank).encode().ljust(RECORD, b".")


def _check(path: Path, offset: int, writer: int) -> None:
    filesystem.revalidate(path)
    with open(path, "rb") as file:
        fd = file.fileno()
        data = files.read_direct(fd, offset, RECORD) or os.pread(fd, RECORD, offset)
    if data != _record(writer):
        raise OSError(f"the bytes that rank {writer} wrote are lost")
