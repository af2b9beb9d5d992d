"""Finds the ranks that an argument `comm` stands for, for data, checkpoints and stopping.

It is a Communicator, a torch process group, "self" for this process alone, or None. None means the
ranks of `mpitrain.init`, or else torch's default group, whichever launcher has started them.
"""

import sys
from numbers import Integral
from typing import Any

from mpitrain.comm import world
from mpitrain.comm.alone import Alone
from mpitrain.comm.world import default_group
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import exit_record
from mpitrain.utils.refusals import refuse


def resolve(comm: Any, *, if_alone: str = "") -> Any:
    """Return a Communicator or process group; None for this process alone. Local.

    if_alone: What would happen if None meant one process of several. If given, that is refused.
    """
    if comm is not None:
        return None if isinstance(comm, str) and comm == "self" else comm
    if world.is_initialized():
        return world.current()
    if (group := default_group()) is not None:
        return group
    if mpi_size() > 1:
        me = launch.identity()
        raise UsageError(
            f"this is rank {me.rank} of {me.size} and there is no Communicator yet: call "
            "mpitrain.init() or init_process_group() first, or give comm='self' to work alone"
        )
    if if_alone and (size := launch.count_torch_processes()) > 1:
        refuse(
            "separate_processes",
            f"{size} processes were started and there is no process group yet, so {if_alone}: "
            "call torch.distributed.init_process_group() first",
        )
    return None


def mpi_size() -> int:
    """Return the number of ranks that an MPI launcher has started, 1 under any other. Local."""
    return 1 if launch.by_torchrun() else launch.identity().size  # srun may have started torchrun


def find(comm: Any, **options: Any) -> Any:
    """Return the `Group` of `resolve(comm, **options)`. Collective over its ranks."""
    exit_record.watch_divergence()  # whatever saves has looked for its ranks
    if (group := resolve(comm, **options)) is None:
        return Alone()
    if _is_process_group(group):
        from mpitrain.comm.process_group import comm_of

        return comm_of(group)
    if not hasattr(group, "all_gather_object"):
        raise _invalid(comm)
    return group


def rank_and_size(comm: Any, **options: Any) -> tuple[int, int]:
    """Return this process's place in `resolve(comm, **options)`. Local."""
    if (group := resolve(comm, **options)) is None:
        return 0, 1
    if _is_process_group(group):
        return group.rank(), group.size()
    if not all(isinstance(getattr(group, name, None), Integral) for name in ("rank", "size")):
        raise _invalid(comm)
    return group.rank, group.size


def in_job() -> tuple[int, int]:
    """Return this process's rank in the whole job, and their number, under any launcher."""
    if (group := default_group()) is not None and group.size() > 1:  # Lightning does not set RANK
        return group.rank(), group.size()
    if (rank := launch.torch_variables().get("RANK", "")).isdecimal():
        return int(rank), launch.torchrun_size()
    return launch.identity().rank, launch.identity().size


def _is_process_group(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("torch.distributed"), "ProcessGroup", ()))


def _invalid(comm: object) -> UsageError:
    return UsageError(
        f"comm={comm!r:.80}: give a torch process group that contains this rank, the Communicator "
        "that mpitrain.init() returns, or 'self' for this process alone"
    )
