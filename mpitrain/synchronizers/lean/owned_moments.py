"""Makes the replicas' optimizer state equal without averaging it.

Adam's first moments are cleared: with the converted settings, they last only a few steps. Of the
other moments, all ranks take each chunk from its owner, in bfloat16. That is an eighth of the bytes
of averaging both of Adam's in float32. SGD's momentum is not cleared, or a resume could not tell
that optimizer from a new one. With several ranks per node, a chunk enters each node only once:

    batch    |   local rank 0    |   local rank 1    |
    owner    | node 0  | node 1  | node 0  | node 1  |

The ranks with the same local rank gather their part between the nodes, and then each node's ranks
gather the parts.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from mpitrain.synchronizers.lean.batches import batches
from mpitrain.synchronizers.rounds import NodeGroups, Tools
from mpitrain.utils import flatten
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import has_mean

# The maximum of amsgrad has the owners of "exp_avg_sq", so it remains the larger one.
OWNED = "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer"


class OwnedMoments:
    """Knows the state of the optimizers whose settings `InnerSettings` converts."""

    def __init__(self, tools: Tools) -> None:
        self._comm, self._meter, self._groups = tools.comm, tools.meter, tools.node_groups()

    @torch.no_grad()
    def equalize(self, key: Any, tensors: Sequence[Tensor]) -> bool:
        """Make the `tensors` under `key` in the state equal, if they are known. Collective."""
        if not all(has_mean(tensor) and not tensor.is_complex() for tensor in tensors):
            return False
        if key == "exp_avg":
            for tensor in tensors:
                tensor.zero_()
        elif key in OWNED:
            for batch in batches((tensor,) for tensor in tensors):
                self._take_from_owners([view for (view,) in batch])
        else:
            return False
        return True

    def _take_from_owners(self, views: Sequence[Tensor]) -> None:
        dtype = views[0].dtype if views[0].itemsize == 2 else torch.bfloat16
        groups, count = self._groups, sum(view.numel() for view in views)
        owners = self._comm.size if groups is None else groups.shards * self._comm.node_count
        flat = views[0].new_zeros(count + -count % owners, dtype=dtype)
        for view, values in flatten.split(flat, views):
            values.copy_(view)
        if groups is None:
            self._meter.send(flat.nbytes, 1, other=True)
            flat = _all_gather_chunks(flat, self._comm)
        else:
            flat = self._gather_by_node(flat, groups)
        for view, values in flatten.split(flat, views):
            view.copy_(values)

    def _gather_by_node(self, flat: Tensor, groups: NodeGroups) -> Tensor:
        node, peers, shards = groups
        part = flat.view(shards, -1)[node.rank % shards]  # that of a rank without peers is ignored
        if peers is not None:
            part = _all_gather_chunks(part, peers)
            self._meter.message(part.nbytes * (1 - 1 / peers.size), route="nodes", other=True)
        self._meter.message(part.nbytes * (node.size - 1), within_node=True, other=True)
        return _all_gather(part, node)


def _all_gather_chunks(flat: Tensor, comm: Comm) -> Tensor:
    """Return a tensor like `flat`, whose chunk number r is that of rank r."""
    return _all_gather(flat.view(comm.size, -1)[comm.rank], comm)


def _all_gather(chunk: Tensor, comm: Comm) -> Tensor:
    gathered: Tensor = comm.all_gather(chunk.view(torch.uint8))
    return gathered.view(-1).view(chunk.dtype)
