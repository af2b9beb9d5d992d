"""Threshold: all gradients above a size travel, with their places, however many they are."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.exchange import break_even_bytes, dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Segment
from mpitrain.errors import UsageError


@dataclass(frozen=True)
class Threshold:
    """Gradients of more than `size` travel; the rest is added to the next ones until it is more.

    size: 0.01 by default. The right one depends on model, loss and step, and is found by trying;
    `TopK` needs no such number.

    The ranks first tell each other how many they have; where dense gradients are shorter, these
    travel.

    Source: Aji and Heafield, Sparse communication for distributed gradient descent (EMNLP 2017).
    """

    size: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if isinstance(self.size, bool) or not (
            isinstance(self.size, (int, float)) and 0 <= self.size < float("inf")
        ):
            raise UsageError(
                f"Threshold(size={self.size!r}): give the size above which gradients "
                "travel, such as 0.01"
            )

    def talk(
        self,
        code: Threshold,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Tell how many there are, then send them."""
        places = above(values, code.size * seat.scale)
        counts = torch.zeros(seat.size, dtype=torch.int64, device=values.device)
        counts[seat.rank] = len(places)
        counts = yield Request("all_gather", counts.view(torch.uint8).view(seat.size, 8))
        most = int(counts.view(torch.int64).max())
        if 8 * most >= break_even_bytes(values, runs, seat.size):
            yield from dense(values, left)
            return
        if most == 0:
            if left is not None:
                left.copy_(values)
            values.zero_()
            return
        messages = torch.zeros(seat.size, 8 * most, dtype=torch.uint8, device=values.device)
        words = messages[seat.rank].view(torch.float32)
        sent = words[: len(places)].copy_(values[places])
        words[most:].view(torch.int32)[: len(places)] = places
        if left is not None:
            left.copy_(values)
            left.index_add_(0, places, sent.to(left.dtype), alpha=-1)
        messages = (yield Request("all_gather", messages)).view_as(messages)
        if library := native.fitting(values):
            native.summed(library.mt_sum_largest, messages, values, most)
        else:
            values.zero_()
            for row in messages.view(torch.float32):
                values.index_add_(0, row[most:].view(torch.int32), row[:most].to(values.dtype))
        values.div_(seat.size)


def above(values: torch.Tensor, size: float) -> torch.Tensor:
    """Return the places, int32, of what is larger than `size`, and of every NaN."""
    if library := native.fitting(values):
        places = torch.empty(values.numel() + 1, dtype=torch.int32)
        number = torch.empty((), dtype=torch.int64)
        library.mt_above(
            values.data_ptr(), values.numel(), size, places.data_ptr(), number.data_ptr()
        )
        return places[: int(number)].clone()
    return (~(values.abs() <= size)).nonzero()[:, 0].to(torch.int32)
