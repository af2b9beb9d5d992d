"""PowerSGD: a matrix of gradients travels as the product of two narrow ones.

    M, (a, b)  ~  P, (a, rank)  times  Q, (b, rank) transposed

P = M Q is summed, its columns are made orthonormal, Q = M' P is summed: both sums are all-reduces.
Q serves the next step again, which so comes nearer to the best product.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from mpitrain.compressors.exchange import dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Segment
from mpitrain.errors import UsageError


@dataclass(frozen=True)
class PowerSGD:
    """Gradients of matrices travel as products of rank `rank`; what is lost is added to the next.

    rank: 2 by default; more follow the gradients more closely. warmup: so many first steps travel
    dense.

    A convolution's weights are a matrix with a row for each channel that comes out; tensors that
    would not be half as long travel dense. Ranks with processors of different kinds may
    round differently, and their replicas part in the last bits: see `check_every`.

    Source: Vogels et al., PowerSGD (NeurIPS 2019), algorithms 1 and 2.
    """

    rank: int = 2
    warmup: int = 100
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True
    notes: ClassVar[tuple[str, ...]] = ("factor",)

    def __post_init__(self) -> None:
        for name, least in (("rank", 1), ("warmup", 0)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < least:
                raise UsageError(
                    f"PowerSGD({name}={value!r}): give a whole number, at least {least}"
                )

    def talk(
        self,
        code: PowerSGD,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Send both factors of all matrices, and with the first what travels dense."""
        narrow = [run for run in runs if seat.turn >= code.warmup and code._pays(run)]
        if not narrow:
            yield from dense(values, left)
            return
        wide = [values[run.begin : run.end] for run in runs if run not in narrow]
        matrices = [values[run.begin : run.end].view(run.rows, -1) for run in narrow]
        right = [
            code._start(run, matrix, seat) for run, matrix in zip(narrow, matrices, strict=True)
        ]
        # thin factors lie in memory by column: the other way a product takes ten times as long
        lefts = [(q.T.contiguous() @ matrix.T).T for matrix, q in zip(matrices, right, strict=True)]
        sums = yield from _means([*lefts, *wide])
        lefts = [torch.linalg.qr(p).Q for p in sums[: len(narrow)]]
        right = [(p.T.contiguous() @ matrix).T for matrix, p in zip(matrices, lefts, strict=True)]
        if left is not None:
            left.zero_()
            for run, matrix, p, q in zip(narrow, matrices, lefts, right, strict=True):
                rest = left[run.begin : run.end].view_as(matrix)
                torch.addmm(matrix, p, q.T, alpha=-1, out=rest)
        right = yield from _means(right)
        for part, mean in zip(wide, sums[len(narrow) :], strict=True):
            part.copy_(mean)
        for run, matrix, p, q in zip(narrow, matrices, lefts, right, strict=True):
            torch.matmul(p, q.T, out=matrix)
            run.notes["factor"] = q

    def _pays(self, run: Segment) -> bool:
        columns = (run.end - run.begin) // run.rows
        return run.rows > 1 and 2 * self.rank * (run.rows + columns) <= run.rows * columns

    def _start(self, run: Segment, matrix: torch.Tensor, seat: RankContext) -> torch.Tensor:
        """Return the last right factor, or a random one: the same on all ranks."""
        known = run.notes.get("factor")
        shape = matrix.shape[1], self.rank
        if (
            known is not None
            and known.shape == shape
            and bool(known.isfinite().all())
            and bool(known.any())
        ):
            return known.to(matrix)
        draw = torch.Generator().manual_seed(seat.seed(run.begin))
        return torch.randn(shape, generator=draw).to(matrix)


def _means(parts: Sequence[torch.Tensor]) -> Generator[Request, torch.Tensor, list[torch.Tensor]]:
    """Return the means of all `parts`, which travel in one message."""
    message = torch.cat([part.reshape(-1) for part in parts])
    yield Request("all_reduce", message)
    return [
        flat.view(part.shape)
        for flat, part in zip(message.split([part.numel() for part in parts]), parts, strict=True)
    ]
