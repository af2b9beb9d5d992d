"""Compresses gradients by quantization to 8, 4 or 2 bits per element.

Stochastic rounding is unbiased, so it needs no error feedback, but it adds noise.
"""

from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.blocks import Blocks, Grid, Rule, reseeded
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.protocol import Residual
from mpitrain.config import check_choice
from mpitrain.errors import UsageError

ROUNDINGS = ("nearest", "stochastic")


@dataclass(frozen=True)
class Int8(Blocks):
    """Send gradients as 8-bit integers, with one float32 scale per block of 256.

    Sums are computed in float32. The error is at most 1/254 of the block's largest magnitude, once
    for each rank's gradients and once for the average.

    Args:
        rounding: "nearest" or "stochastic". Stochastic errors are up to twice as large, but do not
            accumulate over steps.
        seed: Seed for stochastic rounding.
    """

    rounding: str = "nearest"
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        check_choice("rounding", self.rounding, ROUNDINGS)

    @property
    def grid(self) -> Grid:
        return Grid(8, 127, draws=self.rounding == "stochastic")


@dataclass(frozen=True)
class Int4(Blocks):
    """Send gradients as 4-bit integers, with one float32 scale per block of 256.

    The error is at most 1/14 of the block's largest magnitude.

    Args:
        rounding: "nearest" or "stochastic", as for `Int8`.
        feedback: Whether to use error feedback.
        seed: Seed for stochastic rounding.
    """

    rounding: str = "nearest"
    feedback: bool = True
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        check_choice("rounding", self.rounding, ROUNDINGS)

    @property
    def grid(self) -> Grid:
        return Grid(4, 7, draws=self.rounding == "stochastic")


@dataclass(frozen=True)
class QSGD(Blocks):
    """Round gradients stochastically to multiples of their block's L2 norm divided by `levels`.

    Source: Alistarh et al., QSGD (NeurIPS 2017), section 3, with buckets of 256.

    Args:
        levels: 1 takes 2 bits per element, up to 7 take 4 bits, and up to 127 take 8 bits. Fewer
            than 16 add enough noise to slow convergence.
        feedback: Whether to use error feedback. It diverges with fewer than 16 levels, where the
            error exceeds the gradient.
        seed: Seed for the rounding, equal on all ranks.
    """

    levels: int = 127
    feedback: bool = False
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        if isinstance(self.levels, bool) or self.levels not in range(1, 128):
            raise UsageError(f"QSGD(levels={self.levels!r}): give a number from 1 to 127")

    @property
    def grid(self) -> Grid:
        bits = 8 if self.levels > 7 else 4 if self.levels > 1 else 2
        return Grid(bits, self.levels, Rule.LENGTH, draws=True)


@dataclass(frozen=True)
class TernGrad(Blocks):
    """Round gradients stochastically to -1, 0 or 1 times their block's largest magnitude.

    Gradients take 2 bits per element and averages 8. Source: Wen et al., TernGrad (NeurIPS 2017),
    algorithm 1, with a scale per block of 256 in place of per-layer scaling and clipping.

    Args:
        seed: Seed for the rounding, equal on all ranks.
    """

    seed: int = field(default=0, compare=False)
    answer = Int8("stochastic")
    grid = Grid(2, 1, draws=True)


@dataclass(frozen=True)
class Natural:
    """Round gradients stochastically to powers of two, sent as a sign and a 7-bit exponent.

    Magnitudes below 2^-89 become zero, and those above 2^36 become NaN on all ranks.
    Source: Horvath et al., Natural compression for distributed deep learning (2019), section 2.

    Args:
        seed: Seed for the rounding, equal on all ranks.
    """

    seed: int = field(default=0, compare=False)
    unit: ClassVar[int] = 64
    feedback: ClassVar[bool] = False
    talk = staticmethod(two_step)
    drawn = reseeded
    _lowest: ClassVar[int] = 37  # the biased float32 exponent sent as 0, as in native/casts.c

    def length(self, count: int) -> int:
        return -(-count // 8) * 8

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        count = values.numel()
        if library := native.library_for(values):
            library.mt_pack_power(values.data_ptr(), count, self.seed, message.data_ptr())
        else:
            bits = values.to(torch.float32).view(torch.int32).to(torch.int64)
            words = native.random_words(self.seed, count, values.device)
            power = ((bits & 0x7FFFFFFF) + (words & 0x7FFFFF) >> 23) - self._lowest
            message[:count].copy_(power.clamp_(0, 127) | (bits < 0) * 128)
        if left is not None:
            self.sum(message[None], left)
            torch.sub(values, left, out=left)

    def sum(self, messages: Tensor, total: Tensor) -> None:
        if not native.try_sum("mt_sum_power", messages, total):
            native.sum_into(total, (self._decode(row[: total.numel()]) for row in messages))

    def _decode(self, message: Tensor) -> Tensor:
        power = message.to(torch.int32) & 127
        decoded = ((power + self._lowest) << 23).view(torch.float32)
        decoded = torch.where(power == 0, 0, torch.where(power == 127, torch.nan, decoded))
        return torch.where(message > 127, -decoded, decoded)
