"""Quantisers: few levels, chosen at random so that the mean of many messages is the gradient.

They keep nothing, and pay with noise: the mean over many ranks and steps is right, a single one is
not.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.blocks import Blocks, Grid, Rule
from mpitrain.compressors.exchange import two_step
from mpitrain.config import check_choice
from mpitrain.errors import UsageError

ROUNDINGS = ("nearest", "stochastic")


@dataclass(frozen=True)
class Int8(Blocks):
    """Gradients travel as 8-bit integers, a quarter of the bytes, and a float32 for every 256.

    A number is off by at most 1/254 of the largest of its block, and once more so for the mean;
    sums are made in float32.

    rounding: "stochastic" rounds up or down at random, in a stream of `seed`, so that errors do not
    add up over the steps; each by itself is up to twice as large.
    """

    rounding: str = "nearest"
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        check_choice("rounding", self.rounding, ROUNDINGS)

    @property
    def grid(self) -> Grid:
        """Return the integers."""
        return Grid(8, 127, draws=self.rounding == "stochastic")


@dataclass(frozen=True)
class Int4(Blocks):
    """Gradients travel as 4-bit integers, an eighth of the bytes, and a float32 for every 256.

    A number is off by at most 1/14 of the largest of its block.

    feedback: whether what is lost is added to the next gradients, for which it is kept.
    rounding, seed: as of `Int8`.
    """

    rounding: str = "nearest"
    feedback: bool = True
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        check_choice("rounding", self.rounding, ROUNDINGS)

    @property
    def grid(self) -> Grid:
        """Return the integers."""
        return Grid(4, 7, draws=self.rounding == "stochastic")


@dataclass(frozen=True)
class QSGD(Blocks):
    """Gradients travel as multiples of the length of their block, divided by `levels`.

    levels: 127 by default, in 8 bits a number; up to 7 take 4 bits, 1 takes 2. The fewer, the more
    noise: fewer than 16 cost training steps.
    feedback: whether what is lost is added to the next gradients. With fewer than 16 levels that
    diverges, for more is lost than is sent.
    seed: of the random stream, the same on all ranks.

    Source: Alistarh et al., QSGD (NeurIPS 2017), section 3, with buckets of 256.
    """

    levels: int = 127
    feedback: bool = False
    seed: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        if isinstance(self.levels, bool) or self.levels not in range(1, 128):
            raise UsageError(f"QSGD(levels={self.levels!r}): give a number from 1 to 127")

    @property
    def grid(self) -> Grid:
        """Return the levels."""
        bits = 8 if self.levels > 7 else 4 if self.levels > 1 else 2
        return Grid(bits, self.levels, Rule.LENGTH, draws=True)


@dataclass(frozen=True)
class TernGrad(Blocks):
    """Gradients travel as -1, 0 or 1 times the largest of their block, in 2 bits a number.

    The larger a number, the more often it is not 0. Means travel in 8 bits. seed: of the random
    stream, the same on all ranks.

    Source: Wen et al., TernGrad (NeurIPS 2017), algorithm 1. It scales whole layers, and clips
    them, which blocks of 256 can do without.
    """

    seed: int = field(default=0, compare=False)
    answer: ClassVar[Any] = Int8("stochastic")

    @property
    def grid(self) -> Grid:
        """Return the three values."""
        return Grid(2, 1, draws=True)


@dataclass(frozen=True)
class Natural:
    """Gradients travel as powers of two, in 8 bits a number: a sign, and an exponent.

    A number is rounded up or down at random, the more often up the nearer that is. What is below
    2^-89 becomes 0; what is above 2^36 is no number any more, on all ranks. seed: of the random
    stream, the same on all ranks.

    Source: Horvath et al., Natural compression for distributed deep learning (2019), section 2.
    """

    seed: int = field(default=0, compare=False)
    unit: ClassVar[int] = 64
    feedback: ClassVar[bool] = False
    talk = staticmethod(two_step)
    _lowest: ClassVar[int] = 37  # as in native/casts.c

    def drawn(self, seed: int) -> Natural:
        """Return it with a random stream of its own."""
        return replace(self, seed=(self.seed * 0x9E3779B1 ^ seed) & 0xFFFFFFFF)

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values."""
        return -(-count // 8) * 8

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write the signs and exponents of `values` into `message`."""
        count = values.numel()
        if library := native.fitting(values):
            library.mt_pack_power(values.data_ptr(), count, self.seed, message.data_ptr())
        else:
            bits = values.to(torch.float32).view(torch.int32).to(torch.int64)
            words = native.drawn(self.seed, count, values.device)
            power = ((bits & 0x7FFFFFFF) + (words & 0x7FFFFF) >> 23) - self._lowest
            message[:count].copy_(power.clamp_(0, 127) | (bits < 0) * 128)
        if left is not None:
            self.sum(message[None], left)
            torch.sub(values, left, out=left)

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of the numbers in the rows of `messages`."""
        if library := native.fitting(total):
            native.summed(library.mt_sum_power, messages, total)
            return
        for number, message in enumerate(messages):
            codes = message[: total.numel()].to(torch.int32)
            power = codes & 127
            decoded = ((power + self._lowest) << 23).view(torch.float32)
            decoded = torch.where(power == 0, 0, torch.where(power == 127, torch.nan, decoded))
            decoded = torch.where(codes > 127, -decoded, decoded)
            (total.add_ if number else total.copy_)(decoded)
