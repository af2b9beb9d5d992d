"""Approximates each gradient matrix M by a low-rank product P Q^T.

P = M Q is all-reduced and orthonormalized, then Q = M^T P is all-reduced. The next step starts from
this Q, so the approximation improves as in power iteration.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from mpitrain.compressors.exchange import dense, zero_outside
from mpitrain.compressors.protocol import (
    ExchangeSteps,
    RankContext,
    Request,
    Residual,
    Segment,
    Segments,
)
from mpitrain.errors import UsageError


@dataclass(frozen=True)
class PowerSGD:
    """Send gradient matrices as two low-rank factors, with error feedback.

    A convolution weight is a matrix with one row per output channel. Tensors that would not shrink
    by half are sent dense. Different processor types may round differently, so that replicas drift
    in the last bits; `check_every` detects that.
    Source: Vogels et al., PowerSGD (NeurIPS 2019), algorithms 1 and 2.

    Args:
        rank: Rank of the approximation. A higher rank is more accurate and sends more.
        warmup: Number of initial steps that are sent dense.
    """

    rank: int = 2
    warmup: int = 100
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True
    state_names: ClassVar[tuple[str, ...]] = ("factor",)

    def __post_init__(self) -> None:
        for name, least in (("rank", 1), ("warmup", 0)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < least:
                raise UsageError(f"PowerSGD({name}={value!r}): give an integer, at least {least}")

    def talk(
        self,
        codec: PowerSGD,
        values: Tensor,
        residual: Residual,
        segments: Segments,
        ctx: RankContext,
    ) -> ExchangeSteps:
        is_warm = ctx.turn >= codec.warmup
        factored = [s for s in segments if codec._shrinks(s)] if is_warm else []
        if not factored:
            yield from dense(values, residual)
            return
        matrices = [values[s.begin : s.end].view(s.rows, -1) for s in factored]
        unfactored = [values[s.begin : s.end] for s in segments if s not in factored]

        # P = M Q, averaged and orthonormalized. The unfactored tensors share its all-reduce.
        qs = [codec._initial_q(s, m, ctx) for s, m in zip(factored, matrices, strict=True)]
        ps = [_thin_product(m.T, q) for m, q in zip(matrices, qs, strict=True)]
        means = yield from _average([*ps, *unfactored])
        ps = [torch.linalg.qr(p).Q for p in means[: len(factored)]]
        unfactored_means = means[len(factored) :]

        # Q = M^T P, averaged. The residual is M - P Q^T with this rank's own Q.
        qs = [_thin_product(m, p) for m, p in zip(matrices, ps, strict=True)]
        if residual is not None:
            zero_outside(factored, residual)
            for s, m, p, q in zip(factored, matrices, ps, qs, strict=True):
                torch.addmm(m, p, q.T, alpha=-1, out=residual[s.begin : s.end].view_as(m))
        qs = yield from _average(qs)

        # The average of M is P Q^T.
        for grad, mean in zip(unfactored, unfactored_means, strict=True):
            grad.copy_(mean)
        for s, m, p, q in zip(factored, matrices, ps, qs, strict=True):
            torch.matmul(p, q.T, out=m)
            s.notes["factor"] = q

    def _shrinks(self, segment: Segment) -> bool:
        rows, columns = segment.rows, (segment.end - segment.begin) // segment.rows
        return rows > 1 and 2 * self.rank * (rows + columns) <= rows * columns

    def _initial_q(self, segment: Segment, matrix: Tensor, ctx: RankContext) -> Tensor:
        """Return the last step's Q if it is usable, or else a random one, equal on all ranks."""
        q, shape = segment.notes.get("factor"), (matrix.shape[1], self.rank)
        if q is None or q.shape != shape:
            return _random_like(matrix, shape, ctx.seed(segment.begin))
        usable = q.isfinite().all() & q.any()
        q = q.to(matrix)
        if usable.is_cpu and usable:  # reading it from a GPU would wait for the device
            return q
        return torch.where(usable, q, _random_like(matrix, shape, ctx.seed(segment.begin)))


def _thin_product(matrix: Tensor, factor: Tensor) -> Tensor:
    """Return matrix^T @ factor, column-major: with row-major factors it takes ten times as long."""
    return (factor.T.contiguous() @ matrix).T


def _random_like(matrix: Tensor, shape: tuple[int, ...], seed: int) -> Tensor:
    """Return normal values that do not depend on the device, without waiting for it."""
    values = torch.randn(shape, generator=torch.Generator().manual_seed(seed), device="cpu")
    values = values.to(matrix.dtype)
    return (values.pin_memory() if matrix.is_cuda else values).to(matrix.device, non_blocking=True)


def _average(parts: list[Tensor]) -> Generator[Request, Tensor, list[Tensor]]:
    """Return the averages of `parts`, computed by one all-reduce."""
    message = torch.cat([part.reshape(-1) for part in parts])
    yield Request("all_reduce", message)
    flats = message.split([part.numel() for part in parts])
    return [flat.view(part.shape) for flat, part in zip(flats, parts, strict=True)]
