"""Halves: how compressed chunks reach all ranks, the second half of `schedule="dear"`.

Gradients are replaced by what travels, on their owner too, so that all ranks have the same. Of
parameters only the differences travel to what all ranks hold, and their owner remembers by how much
they were rounded: so errors do not add up, and are small where steps are.

    owner    1.00 --> 1.13 --> 1.26     the optimizer's, with what is owed
    all      1.0      1.1      1.3      in steps of 0.1
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch

from mpitrain.compressors import ExchangeSteps, RankContext
from mpitrain.compressors.exchange import ACCUMULATION_DTYPES, all_gather

UNEVEN = 1.5  # times the equal chunk that the longest may have: messages are all as long


def code_of(part: Any) -> Any:
    """Return the compressor of the halves of `part`, None if they travel dense."""
    code = part.bucket.kind and part.bucket.kind[2]
    longest = max(hi - lo for lo, hi in pairwise(part.bounds))
    return code if longest * (len(part.bounds) - 1) <= UNEVEN * part.span.numel() else None


class Halves:
    """Those of one transport."""

    def __init__(self, seat: RankContext) -> None:
        self.owed: dict[Any, torch.Tensor] = {}  # by part, of this rank's chunk
        self._held: dict[Any, torch.Tensor] = {}  # what all ranks have of it, before an update
        self._seat = seat

    def hold(self, parts: Sequence[Any]) -> None:
        """Remember this rank's chunks of `parts`."""
        self._held = {part: self._chunk(part).clone() for part in parts if code_of(part)}
        self.owed = {part: rest for part, rest in self.owed.items() if part in self._held}

    def holds(self, part: Any) -> bool:
        """Say whether `part` has parameters that are being updated."""
        return part in self._held

    def gather(self, code: Any, part: Any, seat: RankContext) -> ExchangeSteps:
        """Bring the chunks of `part` to all ranks."""
        span, held = part.span, self._held.pop(part, None)
        wide = ACCUMULATION_DTYPES.get(span.dtype, span.dtype)
        if held is None:
            values = span.to(wide)
            yield from all_gather(code, values, None, [], seat, part.bounds)
            if values is not span:
                span.copy_(values)
            return
        lo, hi = part.bounds[seat.rank : seat.rank + 2]
        exact = span[lo:hi].to(wide, copy=True)
        if part in self.owed:
            exact.add_(self.owed[part])
        changes = torch.empty_like(span, dtype=wide)
        torch.sub(exact, held, out=changes[lo:hi])
        yield from all_gather(code, changes, None, [], seat, part.bounds)
        with torch.no_grad():
            span[lo:hi] = held
            span.copy_(changes.add_(span))
            self.owed[part] = exact.sub_(span[lo:hi])

    def _chunk(self, part: Any) -> torch.Tensor:
        lo, hi = part.bounds[self._seat.rank : self._seat.rank + 2]
        chunk: torch.Tensor = part.span[lo:hi]
        return chunk
