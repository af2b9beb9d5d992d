"""Decides which ranks save and load a checkpoint together.

A program that torchrun has started may use `Checkpoints` on rank 0 only, and a collective would
hang it. So there each process works alone, until it passes something that only all can save.
"""

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from mpitrain.checkpoint import dtensors, per_rank
from mpitrain.comm import world
from mpitrain.comm.alone import Alone, communicator_or_alone
from mpitrain.comm.process_group import comm_of
from mpitrain.runtime import launch


def find(comm: Any, together: bool = False) -> Any:
    """Return the ranks that the argument `comm` stands for. Collective over them.

    together: All ranks of torchrun take part. Alone, each node could load another step.
    """
    if dist.is_available() and isinstance(comm, dist.ProcessGroup):
        return comm_of(comm)
    if comm is None and not world.is_initialized():
        if launch.by_torchrun():  # also below srun, whose tasks are not the ranks
            return comm_of() if together and launch.torchrun_size() > 1 else Alone()
        if 1 < launch.identity().size == torch_size():
            return comm_of()
    return communicator_or_alone(comm)


def torch_size() -> int:
    """Return the size of torch's default process group, 1 if there is none."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


def own_rank() -> int:
    """Return this process's rank in the whole job."""
    return dist.get_rank() if torch_size() > 1 else launch.identity().rank


def need_all(model: object, state: Mapping[str, object] | None) -> bool:
    """Return whether these arguments of `save` or `load` cannot be handled by one rank."""
    return dtensors.is_sharded(model) or any(map(per_rank.is_collective, (state or {}).values()))
