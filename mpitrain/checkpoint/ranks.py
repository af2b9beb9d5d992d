"""Decides when a checkpoint needs all ranks of torchrun, where `comm.ranks` finds only one."""

from collections.abc import Mapping
from typing import Any

from mpitrain.checkpoint.contents import dtensors, methods, per_rank
from mpitrain.comm import ranks
from mpitrain.comm.process_group import comm_of
from mpitrain.runtime import launch


def find(comm: Any, together: bool = False) -> Any:
    """Return the ranks that the argument `comm` stands for. Collective over them.

    together: All ranks of torchrun take part. Alone, each node could load another step.
    """
    if comm is None and together and _torchrun_has_other_ranks():
        comm = ranks.resolve(None) or comm_of()
    return ranks.find(comm)


def _torchrun_has_other_ranks() -> bool:
    return launch.by_torchrun() and launch.torchrun_size() > 1


def torch_size() -> int:
    """Return the size of torch's default process group, 1 if there is none."""
    return ranks.rank_and_size(ranks.default_group() or "self")[1]


def own_rank() -> int:
    return ranks.in_job()[0]


def need_all(parts: Mapping[str, Any]) -> bool:
    """Return whether these arguments of `save` or `load` cannot be handled by one rank."""
    if dtensors.is_sharded(parts["model"]) or methods.need_other_ranks(parts, torch_size()):
        return True
    return any(map(per_rank.is_collective, parts["state"].values()))
