"""Implements deep gradient compression: top-k with local momentum correction."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from mpitrain.compressors.exchange import dense, gathered
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Residual, Segments
from mpitrain.compressors.top_k import Sparsifier, TopK, split_message
from mpitrain.errors import UsageError

INITIAL_SHARE = 0.25


@dataclass(frozen=True)
class DGC(Sparsifier):
    """Add momentum on each rank, then send the largest gradients, with error feedback.

    For gradient accumulation, run all backward passes but the last under `optimizer.no_sync()`.
    Source: Lin et al., Deep gradient compression (ICLR 2018), section 3.

    Args:
        share: Fraction of the elements to send after the warm-up.
        momentum: Replaces the optimizer's momentum, and is reset for each element that is sent.
            SGD with momentum is refused. Adam gets a warning unless its `betas[0]` is 0.
        warmup: Number of steps over which the share decays exponentially from 0.25.
        clip: Clips each tensor's local gradient norm to `clip / sqrt(ranks)`, unless it is None.
    """

    share: float = 0.001
    momentum: float = 0.9
    warmup: int = 1000
    clip: float | None = None
    supports_deltas: ClassVar[bool] = False
    needs_whole_step: ClassVar[bool] = True
    state_names: ClassVar[tuple[str, ...]] = ("momentum",)

    def __post_init__(self) -> None:
        super().__post_init__()
        for name, valid, expected in (
            ("momentum", 0 <= self.momentum < 1, "a number from 0 to below 1"),
            ("warmup", self.warmup >= 0, "a number of steps, at least 0"),
            ("clip", self.clip is None or self.clip > 0, "a positive norm, or None"),
        ):
            if not valid:
                raise UsageError(f"DGC({name}={getattr(self, name)!r}): give {expected}")

    @property
    def small(self) -> DGC:
        return replace(self, share=1.0, warmup=0)  # dense, but with the same momentum

    def prepare(self, values: Tensor, segments: Segments, ctx: RankContext) -> None:
        """Clip each gradient and add its momentum, which is stored without the loss scale."""
        for segment in segments:
            grad = values[segment.begin : segment.end]
            momentum = segment.notes.get("momentum")
            if not segment.used:
                segment.notes["momentum"] = torch.zeros_like(grad) if momentum is None else momentum
                continue
            if self.clip is not None:
                _clip_norm(grad, self.clip * ctx.scale / ctx.size**0.5)
            if not self.momentum:
                continue
            if momentum is not None:
                grad.add_(momentum.to(grad).flatten(), alpha=self.momentum * ctx.scale)
            segment.notes["momentum"] = grad / ctx.scale

    def talk(
        self, codec: DGC, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        share = codec.share
        if ctx.turn < codec.warmup:
            share = max(share, INITIAL_SHARE * (share / INITIAL_SHARE) ** (ctx.turn / codec.warmup))
        if share == 1:
            yield from dense(values, residual)
        else:
            yield from gathered(_MaskingTopK(share, segments), values, residual, segments, ctx)


def _clip_norm(grad: Tensor, max_norm: float) -> None:
    norm = torch.linalg.vector_norm(grad)
    grad.mul_((max_norm / norm.clamp(min=1e-30)).clamp(max=1.0))


class _MaskingTopK:
    """A top-k codec that resets the momentum of what it sends. It encodes `segments` in order."""

    def __init__(self, share: float, segments: Segments) -> None:
        self._top_k = TopK(share)
        self._segments = iter(segments)
        self.length, self.sum = self._top_k.length, self._top_k.sum

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        self._top_k.encode(values, message, left)
        momentum = next(self._segments).notes.get("momentum")
        if momentum is not None:
            momentum.index_fill_(0, split_message(message)[1].long(), 0)
