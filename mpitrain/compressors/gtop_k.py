"""Global top-k: of the sum over all ranks only the largest numbers are kept.

Pairs of ranks swap what they have and keep the largest of the sums, then pairs of pairs:

    ranks 0 1 2 3    0-1  2-3    0-2  1-3      log2 p swaps of k numbers with their places

Ranks beyond a power of two hand theirs to a partner first, and get the result in the end.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from math import ceil
from typing import ClassVar, NamedTuple

import torch

from mpitrain.compressors.exchange import dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Segment
from mpitrain.compressors.top_k import check_share, select


class Chosen(NamedTuple):
    """Numbers with their places; `counts` of each tensor, one after the other."""

    numbers: torch.Tensor  # float32
    places: torch.Tensor  # int32
    counts: Sequence[int]


@dataclass(frozen=True)
class GTopK:
    """Only the largest `share` of each tensor's summed gradients is used; the rest comes later.

    share: 0.01 by default.

    A rank sends it in log2 p messages, where `TopK` has p - 1: the better choice on more than 8
    ranks. What is dropped on the way goes back to the ranks that have sent it, and is added to
    their next gradients: nothing is lost.

    Source: Shi et al., A distributed synchronous SGD algorithm with global top-k sparsification
    (ICDCS 2019), algorithm 3, whose ranks lose what is dropped in one half and survives in another.
    """

    share: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_share(self, self.share)

    @staticmethod
    def phases(size: int) -> int:
        """Return how many messages follow each other."""
        turns = size.bit_length() - 1
        return turns + 2 * (size > 1 << turns)

    def talk(
        self,
        code: GTopK,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Swap and merge, until all ranks have the same."""
        counts = [ceil(code.share * (run.end - run.begin)) for run in runs]
        if 4 * sum(counts) * code.phases(seat.size) >= values.element_size() * values.numel():
            yield from dense(values, left)
            return
        mine = _largest(values, runs, counts)
        core = 1 << seat.size.bit_length() - 1
        partner = seat.rank ^ core if seat.size > core else seat.rank
        partner = partner if partner < seat.size else seat.rank
        now, used = mine, torch.ones_like(mine.places, dtype=torch.bool)
        if seat.size > core:
            now = yield from _merged(now, partner, seat.rank)
            used = torch.isin(mine.places, now.places)
        first, still = now, torch.ones_like(used)  # of the first merge, what is in the sum so far
        for turn in range(core.bit_length() - 1):
            now = yield from _merged(
                now, seat.rank ^ 1 << turn if seat.rank < core else seat.rank, seat.rank
            )
            still &= torch.isin(first.places, now.places)
        if seat.size > core:
            theirs = yield from _swapped(
                [now.numbers, now.places.view(torch.float32), still.float()], partner
            )
            if seat.rank >= core:
                now = Chosen(theirs[0], theirs[1].view(torch.int32), counts)
                still = theirs[2] > 0
        used &= torch.isin(mine.places, first.places[still])
        if left is not None:
            left.copy_(values)
            left.index_add_(0, mine.places[used], mine.numbers[used].to(left.dtype), alpha=-1)
        values.zero_()
        values[now.places.long()] = now.numbers.to(values.dtype) / seat.size


def _largest(values: torch.Tensor, runs: Sequence[Segment], counts: Sequence[int]) -> Chosen:
    numbers = torch.empty(sum(counts), device=values.device, dtype=torch.float32)
    places = torch.empty_like(numbers, dtype=torch.int32)
    for run, some, where in zip(
        runs, numbers.split(list(counts)), places.split(list(counts)), strict=True
    ):
        select(values[run.begin : run.end], some, where, None)
        where += run.begin
    return Chosen(numbers, places, counts)


def _merged(mine: Chosen, peer: int, rank: int) -> Generator[Request, torch.Tensor, Chosen]:
    """Return the largest of what this rank and its peer have; both get the same."""
    numbers, places = yield from _swapped([mine.numbers, mine.places.view(torch.float32)], peer)
    if peer == rank:
        return mine
    found, counts = [], list(mine.counts)
    for parts in zip(
        mine.numbers.split(counts),
        numbers.split(counts),
        mine.places.split(counts),
        places.view(torch.int32).split(counts),
        strict=True,
    ):
        where, which = torch.cat(parts[2:]).unique(return_inverse=True)
        sums = torch.zeros_like(where, dtype=torch.float32).index_add_(
            0, which, torch.cat(parts[:2])
        )
        largest, chosen = torch.empty_like(parts[0]), torch.empty_like(parts[2])
        select(sums, largest, chosen, None)
        found.append((largest, where[chosen.long()]))
    return Chosen(
        torch.cat([one for one, _ in found]), torch.cat([one for _, one in found]), counts
    )


def _swapped(
    parts: Sequence[torch.Tensor], peer: int
) -> Generator[Request, torch.Tensor, Sequence[torch.Tensor]]:
    """Return what the peer has in place of these equally long parts."""
    message = torch.cat([*parts, *parts])
    answer = yield Request("swap", message, peer)
    return answer.clone().chunk(len(parts))
