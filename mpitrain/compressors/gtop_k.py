"""Keeps the largest elements of the gradient sum over all ranks (global top-k).

Pairs of ranks swap their k values and indices and keep the k largest sums, in log2 p rounds.
Ranks beyond a power of two merge with a partner first, and receive the result from it at the end.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.exchange import dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Residual, Segments
from mpitrain.compressors.top_k import Sparsifier, select, select_segments, write_residual


class Selection(NamedTuple):
    values: Tensor  # float32
    indices: Tensor  # int32
    counts: list[int]  # how many belong to each segment


@dataclass(frozen=True)
class GTopK(Sparsifier):
    """Keep the largest elements of each tensor's summed gradients, with error feedback.

    A rank sends log2 p messages where `TopK` sends p - 1, so prefer it on more than 8 ranks.
    Source: Shi et al., A distributed synchronous SGD algorithm with global top-k sparsification
    (ICDCS 2019), algorithm 3. Unlike there, a value dropped in any round returns to its sender's
    residual, even if its index survives through other ranks.

    Args:
        share: Fraction of the elements to keep.
    """

    share: float = 0.01

    @staticmethod
    def phases(size: int) -> int:
        rounds = size.bit_length() - 1
        return rounds + 2 * (size > 1 << rounds)

    def talk(
        self, codec: GTopK, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        counts, rank, size = codec._counts(segments), ctx.rank, ctx.size
        if 4 * sum(counts) * codec.phases(size) >= values.element_size() * values.numel():
            yield from dense(values, residual)
            return
        top = own = Selection(*select_segments(values, segments, counts), counts)
        for segment, indices in zip(segments, own.indices.split(counts), strict=True):
            indices += segment.begin
        core = 1 << size.bit_length() - 1  # the largest power of two within `size`
        partner = rank ^ core if rank ^ core < size else rank
        if size > core:
            top = yield from _merge(top, partner, rank)
        # `survived` marks the entries of `first` that every later round has kept.
        first, survived = top, torch.ones_like(top.indices, dtype=torch.bool)
        for bit in range(core.bit_length() - 1):
            top = yield from _merge(top, rank ^ 1 << bit if rank < core else rank, rank)
            survived &= torch.isin(first.indices, top.indices)
        if size > core:
            parts = [top.values, top.indices.view(torch.float32), survived.float()]
            received = yield from _swap(parts, partner)
            if rank >= core:
                top = Selection(received[0], received[1].view(torch.int32), counts)
                survived = received[2] > 0
        applied = torch.isin(own.indices, first.indices[survived])
        write_residual(residual, values, own.indices[applied], own.values[applied])
        values.zero_()[top.indices.long()] = top.values.to(values.dtype) / size


def _merge(own: Selection, peer: int, rank: int) -> Generator[Request, Tensor, Selection]:
    """Return the largest sums of this rank's and the peer's entries. Both get the same result."""
    values, indices = yield from _swap([own.values, own.indices.view(torch.float32)], peer)
    if peer == rank:
        return own
    top_values, top_indices = [], []
    tensors = own.values, values, own.indices, indices.view(torch.int32)
    for parts in zip(*(tensor.split(own.counts) for tensor in tensors), strict=True):
        union, inverse = torch.cat(parts[2:]).unique(return_inverse=True)
        sums = torch.zeros_like(union, dtype=torch.float32)
        sums.index_add_(0, inverse, torch.cat(parts[:2]))
        largest, chosen = torch.empty_like(parts[0]), torch.empty_like(parts[2])
        select(sums, largest, chosen, None)
        top_values.append(largest)
        top_indices.append(union[chosen.long()])
    return Selection(torch.cat(top_values), torch.cat(top_indices), own.counts)


def _swap(parts: list[Tensor], peer: int) -> Generator[Request, Tensor, Sequence[Tensor]]:
    """Send equally long `parts` to `peer` and return the peer's."""
    received = yield Request("swap", torch.cat([*parts, *parts]), peer)
    return received.clone().chunk(len(parts))
