"""Gives logarithmic levels to those blocks of `Int8` and `Int4` whose values differ in scale.

Even levels round a value to zero if it is far below its block's largest. If a tensor's columns
differ in scale, that happens to the same weights in every step, and they stop learning.
A block with many such values therefore gets levels that are spaced by factors, not by differences.
It takes as many bytes as any other. The choice is in the message, so it needs no state.

Magnitudes are compared and spaced by their bits as bfloat16, which grow by `OCTAVE` when the value
doubles. That is integer arithmetic, so all devices give the same result. With L = 127 or 7:

    scale      | 1 | top: 15 bits | step: 16 bits |     a negative float32, unlike all other scales
    integer    0 is zero; k or -k is level k, with that sign

Level L is the bfloat16 with the bits `top`. The next L // 3 levels are each one `step` lower, and
the others two: an error in the large values moves the model's output the most.

`top` is the largest magnitude, rounded up. A value's depth is the distance of its bits from `top`.
It is small if its depth exceeds `SMALL_DEPTH`. The sum of these excesses decides for a block, so a
few very small values count as much as many that are just small. A block also gets these levels if
`int8` would round half of its values to zero. Level 1 lies a little below the geometric mean of the
small values.

native/blocks.c and `triton_kernels` have the same code.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.formats import (
    LOST_DEPTH,
    MARGINS,
    MAX_DEPTH,
    MAX_TOP,
    MIN_EXCESS,
    MIN_LOST,
    MIN_TOP,
    SMALL_DEPTH,
)


class LogLevels(NamedTuple):
    """The levels of some blocks. Each tensor has the shape (..., 1)."""

    bits: int  # per integer
    is_used: Tensor  # bool; the other blocks have even levels, and any `top` and `step`
    top: Tensor  # int16
    step: Tensor  # int16

    @classmethod
    def choose(cls, blocks: Tensor, bits: int) -> LogLevels | None:
        """Return the levels for float32 `blocks` of shape (blocks, 256); None if none uses them."""
        magnitudes = blocks.view(torch.int32) & 0x7FFFFFFF
        top = ((magnitudes.amax(1, keepdim=True) - 1) >> 16) + 1
        depths = magnitudes.bitwise_right_shift_(16).neg_().add_(top)
        depths.masked_fill_(depths > MAX_DEPTH, 0)
        lost = (depths > LOST_DEPTH).sum(1, keepdim=True, dtype=torch.int16)
        excess = depths.sub_(SMALL_DEPTH).clamp_(min=0)
        total = excess.sum(1, keepdim=True, dtype=torch.int32)
        is_uneven = (total >= MIN_EXCESS) | (lost >= MIN_LOST)
        is_used = is_uneven & (top >= MIN_TOP) & (top <= MAX_TOP)
        if _is_known_false(is_used):
            return None
        count = excess.clamp_(max=1).sum(1, keepdim=True, dtype=torch.int32).clamp_(min=1)
        lowest = total + count * (SMALL_DEPTH + MARGINS[bits])  # `count` times the depth of level 1
        steps = 2 * (_highest(bits) - 1) - _highest(bits) // 3  # from `top` to level 1
        step = lowest // (count * steps)
        return cls(bits, is_used, top.to(torch.int16), step.to(torch.int16))

    @classmethod
    def from_scales(cls, scales: Tensor, bits: int) -> LogLevels | None:
        """Return the levels of float32 `scales` of shape (..., 1); None if no block uses them."""
        is_used = scales < 0
        if _is_known_false(is_used):
            return None
        words = scales.view(torch.int32)
        top, step = words >> 16 & 0x7FFF, words & 0x7FFF
        return cls(bits, is_used, top.to(torch.int16), step.to(torch.int16))

    def to_scales(self) -> Tensor:
        return (self.top.int() << 16 | self.step).view(torch.float32).neg()

    def encode(self, blocks: Tensor, threshold: Tensor | float) -> Tensor:
        """Return int16 integers. A value is rounded up if it is over `threshold` of the way."""
        depths = self.top - ((blocks.view(torch.int32) >> 16).to(torch.int16) & 0x7FFF)
        steps = depths.sub_(1).clamp_(min=0) // self.step
        levels_down = torch.minimum(steps, (steps + _highest(self.bits) // 3) >> 1)
        below = (_highest(self.bits) - 1 - levels_down).clamp_(min=0)
        low = self._magnitudes(below)
        distance = self._magnitudes(below + 1).sub_(low).mul_(threshold)
        integers = below.add_(blocks.abs().sub_(low) > distance)
        return torch.where(blocks < 0, -integers, integers)

    def decode(self, integers: Tensor) -> Tensor:
        """Return the float32 values of `integers`."""
        magnitudes = self._magnitudes(integers.abs().to(torch.int16))
        return magnitudes.copysign_(integers)

    def _magnitudes(self, integers: Tensor) -> Tensor:
        levels_down = _highest(self.bits) - integers
        steps = (levels_down - _highest(self.bits) // 3).clamp_(min=0).add_(levels_down)
        bits = self.top - steps.mul_(self.step)
        return bits.mul_(integers != 0).view(torch.bfloat16).float()


def _highest(bits: int) -> int:
    return (1 << bits - 1) - 1


def _is_known_false(flags: Tensor) -> bool:
    """Reading them from a GPU would wait for the device."""
    return flags.is_cpu and not flags.any()
