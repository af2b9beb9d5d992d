"""Agreed places: all ranks send the same few numbers, so that an all-reduce can sum them.

No places travel with them, and the bytes do not grow with the ranks. The numbers may not be each
rank's largest: it trains more slowly than `TopK` of the same share.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Segment
from mpitrain.compressors.top_k import check_share, select


@dataclass(frozen=True)
class RandomK:
    """One gradient of every 1 / `share` travels, drawn anew in each step; the rest is added later.

    share: 0.01 by default. With few of them the wait for a gradient's turn is long: lower the
    learning rate, or send more.

    Source: Stich et al., Sparsified SGD with memory (NeurIPS 2018), rand-k.
    """

    share: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_share(self, self.share)

    def talk(
        self,
        code: RandomK,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Draw places by a seed that all ranks have, and send what is there."""
        every, chosen = round(1 / code.share), []
        for run in runs:
            count = run.end - run.begin
            first = torch.arange(0, count, every, device=values.device)
            words = native.drawn(seat.seed(run.begin), len(first), values.device)
            chosen.append((first + words % every).clamp_(max=count - 1) + run.begin)
        yield from _exchange(values, left, torch.cat(chosen))


@dataclass(frozen=True)
class ScaleCom:
    """The places of one rank's largest gradients serve all ranks; each step another rank chooses.

    share: 0.01 by default, as in `TopK`: ranks with similar data have their largest gradients in
    similar places. What is not sent is added to the next ones.

    Source: Chen et al., ScaleCom (NeurIPS 2020), algorithm 1, without its filter of the residual.
    """

    share: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_share(self, self.share)

    def talk(
        self,
        code: ScaleCom,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Let one rank choose, and send what is there."""
        counts = [ceil(code.share * (run.end - run.begin)) for run in runs]
        places = torch.empty(sum(counts), dtype=torch.int32, device=values.device)
        leader = seat.turn % seat.size
        if seat.rank == leader:
            for run, part in zip(runs, places.split(counts), strict=True):
                select(
                    values[run.begin : run.end],
                    torch.empty_like(part, dtype=torch.float32),
                    part,
                    None,
                )
        places = yield Request("broadcast", places, leader)
        yield from _exchange(
            values,
            left,
            torch.cat(
                [
                    part.long() + run.begin
                    for run, part in zip(runs, places.split(counts), strict=True)
                ]
            ),
        )


def _exchange(
    values: torch.Tensor, left: torch.Tensor | None, chosen: torch.Tensor
) -> ExchangeSteps:
    """Make what is at the `chosen` places the mean over the ranks, and the rest 0."""
    sent = values[chosen]
    if left is not None:
        left.copy_(values)
        left[chosen] = 0
    # what is not finite may be in another place, and is to be seen now
    sent[:1] += torch.where(values.sum().isfinite(), 0.0, torch.nan)
    yield Request("all_reduce", sent)
    values.zero_()
    values[chosen] = sent
