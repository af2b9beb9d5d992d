"""Sparsifies gradients at the same indices on all ranks, so that an all-reduce can sum them.

The bytes sent do not grow with the number of ranks. The elements are not each rank's largest, so
convergence is slower than with `TopK` at the same share.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Residual, Segments
from mpitrain.compressors.top_k import Sparsifier, select_segments


@dataclass(frozen=True)
class RandomK(Sparsifier):
    """Send a random subset of the gradients, drawn anew in each step, with error feedback.

    Source: Stich et al., Sparsified SGD with memory (NeurIPS 2018), rand-k.

    Args:
        share: Fraction of the elements to send. An element waits 1 / share steps on average, and
            then gets the sum of its gradients. With SGD, that large step may need a lower learning
            rate. Adam normalizes its size away and needs a higher rate: about ten times at 0.01.
    """

    share: float = 0.01

    def talk(
        self,
        codec: RandomK,
        values: Tensor,
        residual: Residual,
        segments: Segments,
        ctx: RankContext,
    ) -> ExchangeSteps:
        stride, indices = round(1 / codec.share), []
        for segment in segments:
            starts = torch.arange(segment.begin, segment.end, stride, device=values.device)
            words = native.random_words(ctx.seed(segment.begin), len(starts), values.device)
            indices.append((starts + words % stride).clamp_(max=segment.end - 1))
        yield from _average_at(torch.cat(indices), values, residual)


@dataclass(frozen=True)
class ScaleCom(Sparsifier):
    """Send the gradients at one rank's top-k indices, with error feedback.

    The ranks take turns choosing. Ranks with similar data have similar top-k indices.
    Source: Chen et al., ScaleCom (NeurIPS 2020), algorithm 1, without its residual filter.

    Args:
        share: Fraction of the elements to send.
    """

    share: float = 0.01

    def talk(
        self,
        codec: ScaleCom,
        values: Tensor,
        residual: Residual,
        segments: Segments,
        ctx: RankContext,
    ) -> ExchangeSteps:
        counts, leader = codec._counts(segments), ctx.turn % ctx.size
        if ctx.rank == leader:
            _, indices = select_segments(values, segments, counts)
        else:
            indices = torch.empty(sum(counts), dtype=torch.int32, device=values.device)
        indices = yield Request("broadcast", indices, leader)
        parts = [i.long() + s.begin for s, i in zip(segments, indices.split(counts), strict=True)]
        yield from _average_at(torch.cat(parts), values, residual)


def _average_at(indices: Tensor, values: Tensor, residual: Residual) -> ExchangeSteps:
    """Average `values` at `indices` and set the rest to zero."""
    sent = values[indices]
    if residual is not None:
        residual.copy_(values).index_fill_(0, indices, 0)
    # An overflow at any other index must also reach all ranks in this step.
    sent[:1] += torch.where(values.sum().isfinite(), 0.0, torch.nan)
    yield Request("all_reduce", sent)
    values.zero_()[indices] = sent
