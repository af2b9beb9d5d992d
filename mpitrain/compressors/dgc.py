"""Deep gradient compression: top-k of gradients to which momentum was added on each rank before."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import torch

from mpitrain.compressors.exchange import dense, gathered
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Segment
from mpitrain.compressors.top_k import TopK, check_share
from mpitrain.errors import UsageError

FIRST = 0.25  # the share that the warm-up begins with


@dataclass(frozen=True)
class DGC:
    """The largest `share` of the gradients travels, momentum included; the rest comes later.

    momentum: takes the place of the optimizer's: give SGD none of its own. It keeps the direction
    of what waits, and stops where a gradient was sent.
    share: 0.001 by default, reached after `warmup` steps that begin with a quarter.
    clip: longest gradient of one tensor on one rank, times the root of the number of ranks; None:
    any.

    Of several backwards a step all but the last belong into `optimizer.no_sync()`.

    Source: Lin et al., Deep gradient compression (ICLR 2018), section 3.
    """

    share: float = 0.001
    momentum: float = 0.9
    warmup: int = 1000
    clip: float | None = None
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True
    moves: ClassVar[bool] = False
    once: ClassVar[bool] = True
    notes: ClassVar[tuple[str, ...]] = ("momentum",)

    def __post_init__(self) -> None:
        check_share(self, self.share)
        for name, right in (
            ("momentum", 0 <= self.momentum < 1),
            ("warmup", self.warmup >= 0),
            ("clip", self.clip is None or self.clip > 0),
        ):
            if not right:
                raise UsageError(
                    f"DGC({name}={getattr(self, name)!r}): give momentum from 0 to "
                    "below 1, a number of steps for warmup, a length or None for clip"
                )

    @property
    def small(self) -> DGC:
        """What small tensors travel with: dense, but with the same momentum."""
        return replace(self, share=1.0, warmup=0)

    def prepare(self, values: torch.Tensor, runs: Sequence[Segment], seat: RankContext) -> None:
        """Clip this rank's gradients, and add the momentum of earlier ones."""
        for run in runs:
            grad, before = values[run.begin : run.end], run.notes.get("momentum")
            if not run.used:
                run.notes["momentum"] = torch.zeros_like(grad) if before is None else before
                continue
            if self.clip is not None:
                most = self.clip * seat.scale / seat.size**0.5
                length = torch.linalg.vector_norm(grad)
                grad.mul_((most / length.clamp(min=1e-30)).clamp(max=1.0))
            if self.momentum:
                if before is not None:
                    grad.add_(before.to(grad), alpha=self.momentum * seat.scale)
                run.notes["momentum"] = grad / seat.scale

    def talk(
        self,
        code: DGC,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Send the largest, as many as it is time for."""
        share = code.share
        if seat.turn < code.warmup:
            share = max(share, FIRST * (share / FIRST) ** (seat.turn / code.warmup))
        if share == 1:
            yield from dense(values, left)
        else:
            yield from gathered(_Stopping(share, iter(runs)), values, left, runs, seat)


class _Stopping:
    """Top-k that ends the momentum of what it sends; runs: those that it will encode."""

    def __init__(self, share: float, runs: Iterator[Segment]) -> None:
        self._code = TopK(share)
        self._runs = runs
        self.length, self.sum = self._code.length, self._code.sum

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write the largest of `values` and their places into `message`."""
        self._code.encode(values, message, left)
        momentum = next(self._runs).notes.get("momentum")
        if momentum is not None:
            momentum[message[message.numel() // 2 :].view(torch.int32).long()] = 0
