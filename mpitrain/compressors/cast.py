"""Compresses gradients by casting them to a 16-bit floating-point type."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.fused import Kernels
from mpitrain.compressors.protocol import Compressor, Residual, traits_of
from mpitrain.compressors.rows import RowCodec


class Cast(RowCodec):
    """Base class of the 16-bit codecs."""

    unit: ClassVar[int] = 32
    feedback: ClassVar[bool] = False
    talk = staticmethod(two_step)
    _dtype: ClassVar[torch.dtype] = torch.bfloat16
    _native: ClassVar[str] = "bf16"

    def _kernels(self) -> Kernels | None:
        return Kernels(self._dtype) if self._keeps_methods_of(Cast) else None

    def length(self, count: int) -> int:
        return -(-count // 4) * 8

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        rounded = self._decode(messages, values.shape[1])
        if self._dtype != torch.bfloat16 or not native.try_rows("mt_pack_bf16", messages, values):
            rounded.copy_(values)
        if residual is not None:
            torch.sub(values, rounded, out=residual)

    def _decode(self, messages: Tensor, count: int) -> Tensor:
        return messages[:, : 2 * count].view(self._dtype)


@dataclass(frozen=True)
class BF16(Cast):
    """Send gradients as bfloat16, which has the range of float32 and 8 bits of precision.

    Sums are computed in float32. Each rank's gradients are rounded once and the average once more,
    for any number of ranks. There is no error feedback.
    """


@dataclass(frozen=True)
class FP16(Cast):
    """Send gradients as float16, which has 11 bits of precision and a narrow range.

    Values above 65504 become infinite on all ranks, and values below 6e-8 become zero. Use it with
    a GradScaler; without one, `BF16` is safer. Sums are computed as in `BF16`.
    """

    _dtype = torch.float16
    _native = "f16"


class Auto(Cast):
    """Sends bfloat16 if the compression tuner measures faster steps with it. It is mutable."""

    supports_deltas: ClassVar[bool] = False

    def __init__(self) -> None:
        self.is_active = False

    def use(self, pays: bool) -> None:
        """Switch compression on or off, starting with the next step."""
        self.is_active = pays

    def __repr__(self) -> str:
        return "'auto'"


def is_active(compressor: Compressor | None) -> bool:
    return compressor is not None and traits_of(compressor).is_active
