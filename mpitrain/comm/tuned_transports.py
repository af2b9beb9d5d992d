"""Decides which GPU transports of a tuning table a job may use, and says why it drops the others.

A transport is used only under the conditions of its trial. An MPI that is not CUDA-aware crashes on
GPU memory. MPICH and UCX fail, or lose IPC, on torch's expandable segments: they ask the driver for
a legacy IPC handle (MPICH 5.0, mpl_gpu_cuda.c; UCX 1.16, cuda_ipc_md.c), as our CUDA IPC does.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mpitrain import config
from mpitrain.comm import table
from mpitrain.runtime import mpi_lifecycle
from mpitrain.utils import nccl_groups

if TYPE_CHECKING:
    from mpitrain.collectives.measured import Measured
    from mpitrain.comm.communicator import Communicator

NAMES = {"mapped": "CUDA IPC", "aware": "CUDA-aware MPI", "gates": "stream waits"}  # first wins
OFF: dict[str, Any] = {"mapped": False, "aware": (), "gates": False}
TUNE_AGAIN = "run `mpitrain tune` with the job's nodes, ranks and environment"


def without(measured: Measured | None, fields: Iterable[str] = NAMES) -> Measured | None:
    """Return the table without these transports; by default with host staging only."""
    return measured and replace(measured, **{field: OFF[field] for field in fields})


def for_job(measured: Measured | None, comm: Communicator) -> Measured | None:
    """Return the table without the transports that any rank cannot use. Collective.

    Ranks may differ: some launchers do not pass variables on to other nodes.
    """
    if measured is None or comm.size == 1:
        return measured
    if not (listed := [field for field in NAMES if getattr(measured, field)]):
        return measured
    own = {field: _find_obstacle(field, measured, comm) for field in listed}
    dropped: dict[str, tuple[int, str]] = {}  # the first rank with an obstacle, and that
    for rank, obstacles in enumerate(comm.all_gather_object(own)):
        for field in filter(obstacles.get, listed):
            dropped.setdefault(field, (rank, obstacles[field]))
    used = next((field for field in listed if field not in dropped), None)
    outcome = f"GPU tensors use {NAMES[used] if used else 'host staging'}"
    for field in listed[: listed.index(used) if used else None]:
        rank, obstacle = dropped[field]
        if rank == comm.rank:
            text = f"{outcome}, not the tuning table's {NAMES[field]}: {obstacle}"
            mpi_lifecycle.warn(rank, text)
    return without(measured, dropped)


def _find_obstacle(field: str, measured: Measured, comm: Communicator) -> str:
    """Return why this rank cannot use the transport `field`, or ''."""
    if nccl_groups.program_has_one():
        return "it could deadlock with the program's NCCL process group"
    if field == "gates":
        return "" if hasattr(comm.engine.runner, "library") else "they need the native executor"
    tried, here = dict(measured.aware_with), table.mpi_setup()
    if field == "mapped":
        if comm.node_count > 1:
            return f"the job has several nodes; {TUNE_AGAIN}"
        return _describe_change(tried, here, config.ALLOCATOR_VARIABLES)
    if not measured.takes_pointers(comm.nodes):
        link = "within a node" if "inter" in measured.aware else "between nodes"
        return f"it was not verified {link}; {TUNE_AGAIN}"
    if not tried:
        return f"the table does not say with which MPI library it was verified; {TUNE_AGAIN}"
    return _describe_change(tried, here, sorted({*tried, *here}))


def _describe_change(
    tried: Mapping[str, str], here: Mapping[str, str], names: Iterable[str]
) -> str:
    changed = [name for name in names if tried.get(name) != here.get(name)]

    def describe(setup: Mapping[str, str]) -> str:
        return ", ".join(f"{x}={setup[x]!r}" if x in setup else f"no {x}" for x in changed)

    if not changed:
        return ""
    return (
        f"it was verified with {describe(tried)}, and this rank has {describe(here)}; {TUNE_AGAIN}"
    )
