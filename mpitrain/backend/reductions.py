"""Reductions: torch's operators and dtypes, as those that the engine has.

What it lacks is brought into a form that it has: a factor is applied before, an average of integers
is divided afterwards, a dtype without arithmetic of its own is summed in a wider one. Bits are
combined from everyone's values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch.distributed import ReduceOp

from mpitrain.errors import UsageError

WORDS = {
    hash(op): word
    for op, word in (
        (ReduceOp.SUM, "sum"),
        (ReduceOp.AVG, "mean"),
        (ReduceOp.PRODUCT, "prod"),
        (ReduceOp.MIN, "min"),
        (ReduceOp.MAX, "max"),
        (ReduceOp.BAND, "and"),
        (ReduceOp.BOR, "or"),
        (ReduceOp.BXOR, "xor"),
        (ReduceOp.PREMUL_SUM, "premul"),
    )
}
BITS = {"and": torch.bitwise_and, "or": torch.bitwise_or, "xor": torch.bitwise_xor}
# dtypes that the engine lacks: what has as many bytes, for what is only moved
SAME_SIZE = {
    torch.uint16: torch.int16,
    torch.uint32: torch.int32,
    torch.uint64: torch.int64,
    torch.float8_e4m3fn: torch.uint8,
    torch.float8_e4m3fnuz: torch.uint8,
    torch.float8_e5m2: torch.uint8,
    torch.float8_e5m2fnuz: torch.uint8,
}
# the same: what holds their values, for sums
WIDER = {
    torch.uint16: torch.int32,
    torch.uint32: torch.int64,
    torch.uint64: torch.int64,
    **{kind: torch.float32 for kind in SAME_SIZE if kind.is_floating_point},
}


class Reduction(NamedTuple):
    """How the engine reduces something."""

    word: str  # its op
    before: Callable[[torch.Tensor], torch.Tensor] | None = None  # makes what it is to reduce
    after: Callable[[torch.Tensor], Any] | None = None  # changes its result in place

    @property
    def plain(self) -> bool:
        """Whether the engine does it by itself."""
        return self.before is None and self.after is None and self.word not in BITS

    def operand(self, x: torch.Tensor) -> torch.Tensor:
        """Return what the engine is to reduce: `x` itself, or a new tensor."""
        return x if self.before is None else self.before(x)


def reduction(op: Any, dtype: torch.dtype, size: int) -> Reduction:
    """Return how tensors of `dtype` are reduced with torch's `op` among `size` ranks."""
    word = WORDS[hash(op)]
    integral = not (dtype.is_floating_point or dtype.is_complex)
    if word in BITS:
        if not integral:
            raise UsageError(f"{op} of {dtype}: only integers have bits to combine")
        return Reduction(word)
    if word == "premul":
        factor = op.__getstate__()[1]
        return Reduction("sum", lambda x: (_wide(x) * factor).to(WIDER.get(x.dtype, x.dtype)))
    if dtype is torch.uint64 and word in ("min", "max"):
        raise UsageError(f"{op} of {dtype}: convert to int64 first, if the values fit")
    if word == "mean" and integral:
        return Reduction(
            "sum", _wide if dtype in WIDER else None, lambda x: x.div_(size, rounding_mode="trunc")
        )
    return Reduction(word, _wide if dtype in WIDER else None)


def _wide(x: torch.Tensor) -> torch.Tensor:
    return x.to(WIDER.get(x.dtype, x.dtype))


def movable(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, or a view of it whose dtype the engine knows."""
    return x.view(SAME_SIZE[x.dtype]) if x.dtype in SAME_SIZE else x
