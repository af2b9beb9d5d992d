"""Finds the ranks that an argument `comm` stands for, for data, checkpoints and stopping.

It is a Communicator, a torch process group, "self" for this process alone, or None. None means the
ranks of `mpitrain.init`, or else torch's default group if an MPI launcher has started its ranks.
Under torchrun and mp.spawn, released programs call on rank 0 only or give each rank its own data.
So there None means this process, with a warning.
"""

import sys
from numbers import Integral
from typing import Any

from mpitrain.comm import world
from mpitrain.comm.alone import Alone
from mpitrain.errors import ResultWarning, UsageError
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import exit_record
from mpitrain.utils.user_code import warn

REMEDY = (
    "give it comm=torch.distributed.group.WORLD after init_process_group, or comm='self' if that "
    "is intended"
)


def resolve(comm: Any, *, together: bool = False, if_alone: str = "") -> Any:
    """Return a Communicator or process group; None for this process alone. Local.

    together: None means torch's default group under every launcher.
    if_alone: What happens if None means one process of several, for the warning.
    """
    if comm is not None:
        return None if isinstance(comm, str) and comm == "self" else comm
    if world.is_initialized():
        return world.current()
    me = launch.identity()
    group = default_group()
    by_mpi = me.size > 1 and not launch.by_torchrun()  # below srun, torchrun's ranks are no tasks
    if group is not None and (together or by_mpi and group.size() == me.size):
        return group
    if me.size > 1 and (by_mpi or if_alone):
        raise UsageError(
            f"this is rank {me.rank} of {me.size} and there is no Communicator yet: call "
            f"mpitrain.init() first, or {REMEDY}"
        )
    rank, size = in_job()
    if if_alone and size > 1:
        warn(f"rank {rank} of {size} works alone, so {if_alone}; {REMEDY}", ResultWarning)
    return None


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


def default_group() -> Any:
    """Return torch's default process group, or None. It does not import torch."""
    dist = sys.modules.get("torch.distributed")
    return dist.group.WORLD if dist and dist.is_available() else None


def _is_process_group(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("torch.distributed"), "ProcessGroup", ()))


def _invalid(comm: object) -> UsageError:
    return UsageError(
        f"comm={comm!r:.80}: give a torch process group that contains this rank, the Communicator "
        "that mpitrain.init() returns, or 'self' for this process alone"
    )
