"""Casts: the same numbers in 16 bits, for half the bytes. Sums are made in float32."""

from __future__ import annotations

from abc import ABC
from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step


class Cast(ABC):
    """Numbers of another dtype: each rank's are rounded once, and the mean once more."""

    unit: ClassVar[int] = 32
    feedback: ClassVar[bool] = False
    talk = staticmethod(two_step)
    _dtype: ClassVar[torch.dtype]
    _native: ClassVar[str]  # its name in native/casts.c

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values."""
        return -(-count // 4) * 8

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write `values`, rounded, into `message`."""
        short = message[: 2 * values.numel()].view(self._dtype)
        library = native.fitting(values) if self._dtype == torch.bfloat16 else None
        if library:
            library.mt_pack_bf16(values.data_ptr(), values.numel(), short.data_ptr())
        else:
            short.copy_(values)
        if left is not None:
            torch.sub(values, short, out=left)

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of the numbers in the rows of `messages`."""
        if library := native.fitting(total):
            native.summed(getattr(library, f"mt_sum_{self._native}"), messages, total)
            return
        first, *others = messages[:, : 2 * total.numel()].view(self._dtype)
        total.copy_(first)
        for other in others:
            total.add_(other)


@dataclass(frozen=True)
class BF16(Cast):
    """Gradients travel as bfloat16: the range of float32, 8 bits of precision.

    Each rank's are rounded once, summed in float32, and the mean is rounded once more, whatever the
    number of ranks. Nothing is kept.
    """

    _dtype: ClassVar[torch.dtype] = torch.bfloat16
    _native: ClassVar[str] = "bf16"


@dataclass(frozen=True)
class FP16(Cast):
    """Gradients travel as float16: 11 bits of precision, and a short range.

    What is above 65504 becomes infinite, on all ranks; what is below 6e-8 becomes 0. With a
    GradScaler that is seen to; without one `BF16` is the safer choice. Sums as there.
    """

    _dtype: ClassVar[torch.dtype] = torch.float16
    _native: ClassVar[str] = "f16"


class Auto(Cast):
    """Both are tried on steps of the run, see `worth`. Unlike others it is no value but changes."""

    moves: ClassVar[bool] = False
    _dtype: ClassVar[torch.dtype] = torch.bfloat16
    _native: ClassVar[str] = "bf16"

    def __init__(self) -> None:
        self.pays = False  # whether gradients travel so; it may change between two steps

    def use(self, pays: bool) -> None:
        """Let gradients travel so from the next step on, or as they are."""
        self.pays = pays

    def __repr__(self) -> str:
        return "'auto'"


def is_active(code: Any) -> bool:
    """Say whether gradients travel by `code`, and not as they are."""
    return code is not None and getattr(code, "pays", True)
