"""Averages the replicas within a round, for about the bytes of a round.

    weights = anchor + Int1(mean over the replicas of Int1(weights - anchor))

It reads and writes no residual, so it gives the same bits each time, and leaves no trace in the
rounds. Each tensor has blocks of its own.
"""

from collections.abc import Collection, Sequence
from typing import cast

import torch
from torch import Tensor

from mpitrain.compressors import Compressor, Int1
from mpitrain.synchronizers.lean.batches import batches
from mpitrain.synchronizers.local_steps.fragments import Fragment
from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.dtensors import by_sharding
from mpitrain.utils.subclasses import is_wrapper


@torch.no_grad()
def put_one_bit_mean(tools: Tools, fragment: Fragment, wanted: Collection[int]) -> list[int]:
    """Average the `wanted` parameters that `fragment` sends in one bit; return their indices.

    All ranks must call it, with equal anchors.
    """
    replica = fragment.replica
    indices = [index for index in replica.indices if index in wanted and _has_one_bit(tools, index)]
    if not indices:
        return []
    with replica.in_use():
        pairs = replica.params_and_anchors()
        for group in by_sharding(indices, tools.shards.ids):
            for batch in batches(pairs[index] for index in group):
                _average(batch, fragment)
        replica.share_params(other=True)
    return indices


def _has_one_bit(tools: Tools, index: int) -> bool:
    """A wrapper subclass may not have views."""
    return isinstance(tools.codecs.get(index), Int1) and not is_wrapper(tools.params[index])


def _average(batch: Sequence[tuple[Tensor, ...]], fragment: Fragment) -> None:
    """Replace the parameter of each (parameter, anchor) in `batch` by the mean."""
    first = batch[0][0]
    counts = [param.numel() + -param.numel() % Int1.unit for param, _ in batch]
    flat = torch.zeros(sum(counts), dtype=wide_dtype(first), device=first.device)
    deltas = [
        padded[: param.numel()].view(param.shape).copy_(param).sub_(anchor)
        for padded, (param, anchor) in zip(flat.split(counts), batch, strict=True)
    ]
    fragment.transport.average_once(cast(Compressor, Int1()), flat)
    for delta, (param, anchor) in zip(deltas, batch, strict=True):
        param.copy_(delta.add_(anchor))
