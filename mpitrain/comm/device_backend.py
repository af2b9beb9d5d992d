"""Chooses between MPI and NCCL for GPU tensors when `init` runs. Only NCCL imports torch."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any

from mpitrain.errors import UsageError
from mpitrain.runtime import mpi_lifecycle

if TYPE_CHECKING:
    from mpitrain.collectives.measured import Measured
    from mpitrain.comm.communicator import Communicator


def allowed_transports(table: Measured | None, backend: str) -> Measured | None:
    """Beside NCCL leave only host staging: two libraries that block one GPU can deadlock."""
    if table is None or backend != "nccl":
        return table
    return replace(table, aware=(), mapped=False, gates=False)


def start(comm: Communicator, backend: str) -> None:
    """Set up `backend`, which is '' if the user has chosen none. Collective."""
    with_nccl = comm.engine.exclusively(  # which has a deadline
        lambda: comm.mpi.allgather(backend == "nccl"), "comparing the ranks' device_backend"
    )
    if any(with_nccl) and not all(with_nccl):
        raise UsageError(
            f"device_backend is 'nccl' on rank {with_nccl.index(True)} and 'mpi' on rank "
            f"{with_nccl.index(False)}; pass MPITRAIN_DEVICE_BACKEND on to all nodes"
        )
    if backend == "nccl" and not comm.reproducible:
        from mpitrain.comm.nccl import Nccl

        comm.engine.nccl = Nccl(comm)
        comm.engine.nccl.connect(comm)
    elif not backend and comm.rank == 0:
        comm.engine.on_host_staging = _suggest_nccl


@cache  # so that it prints once
def _suggest_nccl(device: Any) -> None:
    dist = sys.modules["torch"].distributed
    if device.type == "cuda" and dist.is_available() and dist.is_nccl_available():
        mpi_lifecycle.warn(
            0,
            "GPU tensors are reduced through host memory although NCCL is available. With one GPU "
            "per rank, set MPITRAIN_DEVICE_BACKEND=nccl; 'mpi' hides this note, and `mpitrain "
            "doctor --mpi` compares the two",
        )
