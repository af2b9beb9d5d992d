"""Keeps the largest elements of the gradient sum over all ranks (global top-k).

Pairs of ranks swap their k values and indices and keep the k largest sums, in log2 p rounds.
Ranks beyond a power of two merge with a partner first, and receive the result from it at the end.
No tensor's size depends on the values, so the host never waits for a GPU.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.exchange import aligned, dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Residual, Segments
from mpitrain.compressors.top_k import Sparsifier, select, select_segments, write_residual


class Selection(NamedTuple):
    values: Tensor  # float32
    indices: Tensor  # int32, ascending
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
    node_split: ClassVar[str] = "tensors"

    @staticmethod
    def phases(size: int) -> int:
        rounds = size.bit_length() - 1
        return rounds + 2 * (size > 1 << rounds)

    def talk(
        self, codec: GTopK, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        counts = codec._counts(segments)
        if 4 * sum(counts) * codec.phases(ctx.size) >= values.element_size() * values.numel():
            yield from dense(values, residual)
            return
        own = Selection(*select_segments(values, segments, counts), counts)
        for segment, indices in zip(segments, own.indices.split(counts), strict=True):
            indices += segment.begin
        top, is_applied = yield from _merge_all(own, ctx.rank, ctx.size)
        write_residual(residual, values, own.indices, torch.where(is_applied, own.values, 0))
        values.zero_()[top.indices.long()] = top.values.to(values.dtype) / ctx.size


def _merge_all(
    own: Selection, rank: int, size: int
) -> Generator[Request, Tensor, tuple[Selection, Tensor]]:
    """Return the merged selection of all ranks, and which entries of `own` every round has kept.

    The core is the largest power of two of ranks. A rank without a peer in a round swaps with
    itself, so that all ranks have equally many collectives.
    """
    rounds = size.bit_length() - 1
    core = 1 << rounds
    partner = rank ^ core if rank ^ core < size else rank  # across the edge of the core

    paired = own
    if size > core:
        paired = yield from _merge(own, partner, rank)

    top = paired
    survived = torch.ones_like(paired.indices, dtype=torch.bool)  # of the entries of `paired`
    for bit in range(rounds):
        peer = rank ^ (1 << bit) if rank < core else rank
        top = yield from _merge(top, peer, rank)
        survived &= _find(paired.indices, top.indices)[0]  # names would outlive the next swap

    if size > core:
        result = [top.values, top.indices.view(torch.float32), survived.float()]
        its_values, its_indices, its_survived = yield from _swap(result, partner)
        if rank >= core:
            top = Selection(its_values, its_indices.view(torch.int32), own.counts)
            survived = its_survived > 0

    is_paired, positions = _find(own.indices, paired.indices)
    return top, is_paired & survived[positions]


def _merge(own: Selection, peer: int, rank: int) -> Generator[Request, Tensor, Selection]:
    """Return the largest sums of this rank's and the peer's entries. Both get the same result."""
    values, indices = yield from _swap([own.values, own.indices.view(torch.float32)], peer)
    if peer == rank:
        return own
    both = _sum_by_index(own, Selection(values, indices.view(torch.int32), own.counts))
    largest, chosen = torch.empty_like(own.values), torch.empty_like(own.indices)
    top_indices = []
    for sums, union, its_largest, its_chosen in zip(
        both.values.split(both.counts),
        both.indices.split(both.counts),
        largest.split(own.counts),
        chosen.split(own.counts),
        strict=True,
    ):
        select(sums, its_largest, its_chosen, None)
        top_indices.append(union.index_select(0, its_chosen))
    return Selection(largest, torch.cat(top_indices), own.counts)


def _sum_by_index(first: Selection, second: Selection) -> Selection:
    """Return each segment's distinct indices in ascending order, with the sum of their values.

    Segments are padded with zeros to twice their count. `select` prefers any earlier entry.
    """
    indices, order = torch.cat([first.indices, second.indices]).sort()
    values = torch.cat([first.values, second.values])[order]
    positions = (indices.diff(prepend=indices[:1]) > 0).cumsum(0)
    counts, start = [2 * count for count in first.counts], 0
    for segment in positions.split(counts):
        segment -= segment[0] - start
        start += len(segment)
    union = torch.zeros_like(indices).scatter_(0, positions, indices)
    return Selection(torch.zeros_like(values).index_add_(0, positions, values), union, counts)


def _find(indices: Tensor, ascending: Tensor) -> tuple[Tensor, Tensor]:
    """Return whether each of `indices` is in `ascending`, and if so at which position."""
    positions = torch.searchsorted(ascending, indices).clamp_(max=len(ascending) - 1)
    return ascending[positions] == indices, positions


def _swap(parts: list[Tensor], peer: int) -> Generator[Request, Tensor, Sequence[Tensor]]:
    """Send equally long float32 `parts` to `peer` and return the peer's."""
    count = len(parts) * len(parts[0])
    half = [*parts, parts[0].new_zeros(aligned(4 * count) // 4 - count)]
    received = yield Request("swap", torch.cat([*half, *half]), peer)
    return received[:count].clone().chunk(len(parts))
