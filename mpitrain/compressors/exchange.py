"""Talks: how ranks make a mean of messages that cannot be added on the way. Pure generators.

A talk yields the collective that it wants (`Ask`) and is sent the answer; who carries it out is its
driver's business: lanes between real ranks (`pipeline`), or a loop over all ranks of one
process. All ranks add in the order of ranks, so that their results are equal to the bit.

    two_step    pieces all to all, each summed once and in float32 by one rank, the means to all
    gathered    every rank's message to all ranks, which add them up

Bytes that a rank sends of n values on p ranks, a message of b bytes a value: two_step 2 (p-1)/p n b
like an all-reduce of so many bytes; gathered (p-1) n b.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch

from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Segment

ACCUMULATION_DTYPES = {
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
}  # what sums are made in


def two_step(
    code: Any,
    values: torch.Tensor,
    left: torch.Tensor | None,
    runs: Sequence[Segment],
    seat: RankContext,
) -> ExchangeSteps:
    """Send each rank its piece, sum there, send the means.

    What a mean loses on its way is left to the rank that has made it, as much as all are owed: so
    what is sent and what is left is all there was.

    Source: Megatron-LM, gradient reduction in 32 bits behind 16-bit messages; torchft, quantised
    collectives.
    """
    bounds = chunk_bounds(values.numel(), seat.size, code.unit)
    yield from reduce_scatter(code, values, left, runs, seat, bounds)
    yield from all_gather(mean_compressor(code), values, left, runs, seat, bounds)


def reduce_scatter(
    code: Any,
    values: torch.Tensor,
    left: torch.Tensor | None,
    runs: Sequence[Segment],
    seat: RankContext,
    bounds: Sequence[int],
) -> ExchangeSteps:
    """Do the first half of `two_step`: this rank's piece becomes the mean, cut at `bounds`."""
    spans = list(pairwise(bounds))
    sent = _rows(seat.size, code.length(max(hi - lo for lo, hi in spans)), values)
    for rank, (lo, hi) in enumerate(spans):
        _drawn(code, seat, seat.size * seat.rank + rank).encode(
            values[lo:hi], sent[rank], None if left is None else left[lo:hi]
        )
    received = yield Request("all_to_all", sent)
    lo, hi = spans[seat.rank]
    code.sum(received.view_as(sent), values[lo:hi])
    values[lo:hi].div_(seat.size)


def all_gather(
    code: Any,
    values: torch.Tensor,
    left: torch.Tensor | None,
    runs: Sequence[Segment],
    seat: RankContext,
    bounds: Sequence[int],
) -> ExchangeSteps:
    """Do the second half: every rank's piece reaches all, its own included, as it travels.

    runs: the tensors in `values`, between which there is nothing; none: it is all one.
    """
    spans = list(pairwise(bounds))
    messages = _rows(seat.size, code.length(max(hi - lo for lo, hi in spans)), values)
    lo, hi = spans[seat.rank]
    rest = None if left is None else torch.empty_like(values[lo:hi])
    _drawn(code, seat, -1 - seat.rank).encode(values[lo:hi], messages[seat.rank], rest)
    if left is not None and rest is not None:
        left[lo:hi].add_(rest, alpha=seat.size)
    messages = (yield Request("all_gather", messages)).view_as(messages)
    for rank, (lo, hi) in enumerate(spans):
        code.sum(messages[rank : rank + 1], values[lo:hi])
    for before, run in pairwise([Segment(0, 0), *runs, Segment(values.numel(), 0)] if runs else []):
        if run.begin > before.end:  # between the tensors there is nothing
            values[before.end : run.begin] = 0
            if left is not None:
                left[before.end : run.begin] = 0


def mean_compressor(code: Any) -> Any:
    """Return the compressor that means travel with."""
    return getattr(code, "answer", None) or code


def gathered(
    code: Any,
    values: torch.Tensor,
    left: torch.Tensor | None,
    runs: Sequence[Segment],
    seat: RankContext,
) -> ExchangeSteps:
    """Send every rank the messages of all tensors, one after the other."""
    lengths = [code.length(run.end - run.begin) for run in runs]
    if sum(lengths) >= break_even_bytes(values, runs, seat.size):
        yield from dense(values, left)
        return
    messages = _rows(seat.size, sum(lengths), values)
    if left is not None:
        left.zero_()  # between the tensors, too
    for part, run in zip(messages[seat.rank].split(lengths), runs, strict=True):
        code.encode(
            values[run.begin : run.end], part, None if left is None else left[run.begin : run.end]
        )
    messages = (yield Request("all_gather", messages)).view_as(messages)
    values.zero_()
    for part, run in zip(messages.split(lengths, dim=1), runs, strict=True):
        code.sum(part, values[run.begin : run.end])
    values.div_(seat.size)


def dense(values: torch.Tensor, left: torch.Tensor | None) -> ExchangeSteps:
    """Send the values as they are."""
    yield Request("all_reduce", values)
    if left is not None:
        left.zero_()


def break_even_bytes(values: torch.Tensor, runs: Sequence[Segment], size: int) -> int:
    """Return the bytes that each rank may send to all others for less than the values take."""
    return 2 * values.element_size() * sum(run.end - run.begin for run in runs) // size


def chunk_bounds(count: int, size: int, unit: int) -> list[int]:
    """Return where the piece of each rank begins and ends: equal multiples of `unit`, then less.

    >>> pieces(1000, 3, 256)
    [0, 512, 1000, 1000]
    """
    piece = -(-count // (size * unit)) * unit
    return [min(rank * piece, count) for rank in range(size + 1)]


def _rows(size: int, length: int, values: torch.Tensor) -> torch.Tensor:
    return torch.empty(size, length, dtype=torch.uint8, device=values.device)


def _drawn(code: Any, seat: RankContext, number: int) -> Any:
    return code.drawn(seat.seed(number)) if hasattr(code, "drawn") else code
