"""Finds the replicas of an FSDP2 model, and the ranks within one, on a mesh of any shape.

With tensor parallelism, several ranks of a replica hold a copy of the same shard. Each of them
runs the method with other peers, so the copies stay equal only if they compute the same bits.
"""

from collections.abc import Sequence
from math import prod
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from mpitrain.comm.process_group import comm_of
from mpitrain.compressors.cast import Auto
from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import shard_position
from mpitrain.utils.torch_compat import Unit

T = TypeVar("T")


def replica_group(units: Sequence[Unit], replicas: Any) -> Any:
    """Return the process group of the ranks with the same shards, one of each replica."""
    peers = {tuple(_ranks_of(unit.replicas)) for unit in units}
    if len(peers) > 1:
        raise UsageError(
            f"some parameters are replicated over the ranks {min(peers)} and others over "
            f"{max(peers)}, but a method needs replicas of the whole model: give all meshes the "
            "same replicate dimension, and divide the experts within a replica"
        )
    if units[0].replicas is not None and replicas is None:
        return units[0].replicas
    if units[0].replicas is None and isinstance(replicas, dist.ProcessGroup):
        return replicas
    raise UsageError(
        f"replicas={replicas!r:.60} with a mesh of shape {units[0].mesh.shape}: a method works "
        "between replicas, so either shard on a 2-D (replicate, shard) mesh and leave out "
        "replicas, or with a 1-D mesh pass the process group of the ranks that hold the same shard"
    )


class ShardComm:
    """The ranks that hold one replica of `units`. All calls are collective among them.

    It communicates along one mesh dimension after another. A process group of its own would take
    GPU memory, and torch creates one only together with the ranks of other pipeline stages.
    """

    def __init__(self, units: Sequence[Unit]) -> None:
        meshes = {param.device_mesh: unit for unit in units for param in unit.params}
        peers = _ranks_of(units[0].replicas)
        self._comms: list[Any] = []
        ranks = [dist.get_rank()]
        for mesh in sorted(meshes, key=lambda mesh: -mesh.size()):
            own = meshes[mesh].mesh
            for group in (own if mesh == own else mesh).get_all_groups():
                if set(_ranks_of(group)).difference(ranks, peers):
                    self._comms.append(comm_of(group))
                    ranks = self.all_gather_object(dist.get_rank())
        self.rank, self.size = ranks.index(dist.get_rank()), len(ranks)

    def all_gather_object(self, o: T) -> list[T]:
        by_rank = {dist.get_rank(): o}
        for comm in self._comms:
            by_rank = {r: x for each in comm.all_gather_object(by_rank) for r, x in each.items()}
        return list(by_rank.values())

    def broadcast_object(self, o: T, root: int = 0) -> T:
        return self.all_gather_object(o)[root]

    def minimum(self, x: Tensor) -> Tensor:
        for comm in self._comms:
            comm.all_reduce(x, "min")
        return x

    def sum(self, x: Tensor) -> Tensor:
        for comm in self._comms:
            comm.all_reduce(x, "sum")
        return x


def check_copies(params: dict[str, Any], compressor: Any, comm: Any, shards: ShardComm) -> None:
    """Raise UsageError if the method could make the copies of a shard differ. Collective."""
    positions = {name: shard_position(param) for name, param in params.items()}
    copied = {name: at for name, (at, counts) in positions.items() if prod(counts) < shards.size}
    if copied and comm.size > 1 and isinstance(compressor, Auto):
        raise UsageError(
            "compressor='auto' decides by timing, which may differ between the ranks of a replica "
            f"that hold copies of {min(copied)!r}: choose 'bf16' or None"
        )
    if comm.size < 3:  # the order of a sum of two does not matter
        return
    first: dict[Any, list[int]] = {}
    for its_copies, nodes in shards.all_gather_object((copied, list(comm.nodes))):
        for name, at in its_copies.items():
            if first.setdefault((name, at), nodes) != nodes:
                raise UsageError(
                    f"one copy of {name!r} has its replicas on the nodes {first[name, at]} and "
                    f"another on {nodes}, so their averages would differ: use a number of ranks "
                    "per node that is a multiple or a divisor of the tensor-parallel size"
                )


def _ranks_of(group: Any) -> list[int]:
    return [dist.get_rank()] if group is None else dist.get_process_group_ranks(group)
