"""Chooses between NCCL and MPI for GPU tensors. Only NCCL imports torch.

`init` takes NCCL unless a rank has asked for MPI, has an obstacle, or NCCL fails the job's
preflight or `nccl_check`. Each later collective may still go through MPI: see
`executors.devices.launch_order`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from mpitrain.comm import table
from mpitrain.errors import UsageError
from mpitrain.runtime import mpi_lifecycle
from mpitrain.utils import nccl_groups

if TYPE_CHECKING:
    from mpitrain.comm.communicator import Communicator

CHOOSE_MPI = "MPITRAIN_DEVICE_BACKEND=mpi"


class Rank(NamedTuple):
    """What one rank contributes to the choice."""

    backend: str  # the one that it has asked for, or ''
    obstacle: str = ""  # completes the sentence "rank 3 ..."
    gpu: object = None  # equal on ranks that share one


def start(comm: Communicator, backend: str) -> None:
    """Set up `backend`, which is '' if the user has chosen none. Collective."""
    own = Rank(backend) if backend == "mpi" or comm.reproducible else _describe(comm, backend)
    ranks: list[Rank] = comm.engine.exclusively(  # which has a deadline
        lambda: comm.mpi.allgather(own), "comparing the ranks' device_backend"
    )
    backend = _agreed_backend([rank.backend for rank in ranks])
    if backend == "mpi" or comm.reproducible or (comm.size == 1 and not backend):
        return
    obstacle = find_obstacle(ranks)
    if not (obstacle or backend) and comm.measured and comm.measured.nccl_failure:
        obstacle = (  # its trial is longer than the check below, and survives a crash
            f"NCCL has failed the preflight ({comm.measured.nccl_failure}); to try it again, "
            f"remove {table.OF_PREFLIGHT} from the run directory"
        )
    if obstacle and not backend:
        comm.engine.nccl_obstacle = obstacle  # it matters only if the program trains on GPUs
        return
    if problem := obstacle or _start_nccl(comm, is_default=not backend):
        if backend:
            raise UsageError(
                f"device_backend='nccl': {problem}, or use device_backend='mpi' ({CHOOSE_MPI})"
            )
        _note_mpi(comm, problem)


def _agreed_backend(backends: list[str]) -> str:
    if "nccl" in backends and "mpi" in backends:
        raise UsageError(
            f"device_backend is 'nccl' on rank {backends.index('nccl')} and 'mpi' on rank "
            f"{backends.index('mpi')}; pass MPITRAIN_DEVICE_BACKEND on to all nodes"
        )
    return next(filter(None, backends), "")


def _describe(comm: Communicator, backend: str) -> Rank:
    if "torch" not in sys.modules and not backend:
        # Importing it here would come before what the program still sets, such as the visible GPUs.
        return Rank(backend, "has imported torch after init(); import it first")
    import torch
    import torch.distributed as dist

    if not (dist.is_available() and dist.is_nccl_available()):
        return Rank(
            backend, f"has torch {torch.__version__} without NCCL; install a build for CUDA or ROCm"
        )
    if comm.device.type != "cuda":
        return Rank(backend, "has no usable GPU; check the job's GPUs and CUDA_VISIBLE_DEVICES")
    if not backend and nccl_groups.program_has_one():
        return Rank(backend, nccl_groups.OBSTACLE)
    try:
        properties: Any = torch.cuda.get_device_properties(comm.device)
    except RuntimeError as error:  # a program that computes on CPUs need not fail of it
        return Rank(backend, f"cannot query its GPU ({' '.join(str(error).split())})")
    gpu = comm.node, str(properties.uuid), properties.pci_domain_id, properties.pci_bus_id
    return Rank(backend, gpu=gpu)


def find_obstacle(ranks: list[Rank]) -> str:
    """Return why these ranks cannot use NCCL, or ''.

    NCCL's user guide, "Creating a Communicator", rules out two ranks on one GPU.
    """
    users: dict[object, int] = {}
    for number, rank in enumerate(ranks):
        if rank.obstacle:
            return f"rank {number} {rank.obstacle}"
        if (first := users.setdefault(rank.gpu, number)) != number:
            return f"rank {number} shares a GPU with rank {first}; start one rank per GPU"
    return ""


def _start_nccl(comm: Communicator, is_default: bool) -> str:
    """Let NCCL carry GPU tensors if it passes the check; otherwise return why not. Collective."""
    from mpitrain.comm import nccl_check
    from mpitrain.comm.nccl import Nccl

    # A program may yet open a group of its own. Ours would then only hold GPU memory.
    problem, store, group = nccl_check.run(comm, keep_group=not is_default)
    if not problem:
        comm.engine.nccl = Nccl(
            comm.engine, comm.rank, comm.device, store=store, group=group, is_default=is_default
        )
    return problem


def uses_nccl(comm: Communicator, devices: Iterable[Any]) -> bool:
    """Return whether NCCL carries all ranks' tensors on these devices. Collective.

    It is called for a model's parameters, so this is where the user learns of the slower path.
    """
    gpus = {device for device in devices if device.type == "cuda"}
    nccl, obstacle = comm.engine.nccl, comm.engine.nccl_obstacle
    if nccl is not None:
        by_rank = comm.all_gather_object(nccl.find_obstacle(gpus))
        obstacle = next((f"rank {rank} {text}" for rank, text in enumerate(by_rank) if text), "")
    if gpus and obstacle:
        _note_mpi(comm, obstacle)
    return nccl is not None and not obstacle


def _note_mpi(comm: Communicator, reason: str) -> None:
    if comm.rank == 0:
        _note_once(comm.job_ranks[0], reason)


@cache
def _note_once(rank: int, reason: str) -> None:
    mpi_lifecycle.warn(
        rank, f"GPU tensors go through MPI, not NCCL: {reason}. {CHOOSE_MPI} hides this note"
    )
