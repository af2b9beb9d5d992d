"""Maps torch's reduction operators and dtypes to those that the engine supports."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch.distributed import ReduceOp

from mpitrain.errors import UsageError

OP_NAMES = {
    hash(ReduceOp.SUM): "sum",
    hash(ReduceOp.AVG): "mean",
    hash(ReduceOp.PRODUCT): "prod",
    hash(ReduceOp.MIN): "min",
    hash(ReduceOp.MAX): "max",
    hash(ReduceOp.BAND): "and",
    hash(ReduceOp.BOR): "or",
    hash(ReduceOp.BXOR): "xor",
    hash(ReduceOp.PREMUL_SUM): "premul",
}
BITWISE = {"and": torch.bitwise_and, "or": torch.bitwise_or, "xor": torch.bitwise_xor}
# Dtypes that the engine lacks are moved as one of the same size, and reduced in a wider one.
_FLOAT8 = torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2, torch.float8_e5m2fnuz
SAME_SIZE = {torch.uint16: torch.int16, torch.uint32: torch.int32, torch.uint64: torch.int64}
SAME_SIZE |= dict.fromkeys(_FLOAT8, torch.uint8)
WIDER = {torch.uint16: torch.int32, torch.uint32: torch.int64, torch.uint64: torch.int64}
WIDER |= dict.fromkeys(_FLOAT8, torch.float32)


class Reduction(NamedTuple):
    """An engine operator, with the local steps before and after it."""

    op: str
    before: Callable[[torch.Tensor], torch.Tensor] | None = None  # returns the operand
    after: Callable[[torch.Tensor], Any] | None = None  # changes the result in place

    @property
    def plain(self) -> bool:
        """Whether the engine's operator is all that is needed."""
        return self.before is None and self.after is None and self.op not in BITWISE

    def operand(self, x: torch.Tensor) -> torch.Tensor:
        return x if self.before is None else self.before(x)

    def store(self, result: torch.Tensor, output: torch.Tensor) -> None:
        if self.after is not None:
            self.after(result)
        if result is not output:
            output.copy_(result.view_as(output))


def reduction(op: Any, dtype: torch.dtype, size: int) -> Reduction:
    """Return how `size` ranks reduce tensors of `dtype` with torch's `op`."""
    name, wide = OP_NAMES[hash(op)], WIDER.get(dtype, dtype)
    integral = not (dtype.is_floating_point or dtype.is_complex)
    if name in BITWISE:
        if not integral:
            raise UsageError(f"{op} of {dtype}: bitwise operators need an integer dtype")
        return Reduction(name)
    if name == "premul":
        factor = op.__getstate__()[1]
        return Reduction("sum", lambda x: (x.to(wide) * factor).to(wide))
    if dtype is torch.uint64 and name in ("min", "max"):
        raise UsageError(f"{op} of {dtype}: convert to int64 first, if the values fit")
    widen = (lambda x: x.to(wide)) if dtype in WIDER else None
    if name == "mean" and integral:
        return Reduction("sum", widen, lambda x: x.div_(size, rounding_mode="trunc"))
    return Reduction(name, widen)


def as_supported(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, or a view of it with a dtype that the engine can move."""
    return x.view(SAME_SIZE[x.dtype]) if x.dtype in SAME_SIZE else x
