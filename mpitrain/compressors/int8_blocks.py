"""Stores a flat float32 tensor in 8 bits per value, as LeanDiLoCo does with its state.

A block of 256 values is int8 codes times a scale. The scale is the power of two that brings the
largest magnitude into [64, 128), but at least 2^-100. So a stored value is exact in bfloat16, and
storing it again in the same block changes nothing: checkpoints can hold plain tensors.

Codes are rounded to nearest, but toward zero below 2. Otherwise a momentum of 1 or 2 that decays
by 0.75 would stay forever. A block with an infinity or a NaN becomes all NaN.

These torch operations define the bits; the kernels of `sweeps` have the same.
"""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.formats import BLOCK, MIN_EXPONENT

CPU_CHUNK, DEVICE_CHUNK = 1 << 17, 1 << 22  # values for which torch holds temporary floats at once


class Int8Blocks(NamedTuple):
    codes: Tensor  # (count,) int8
    scales: Tensor  # (blocks,) float32; the last block may be short

    @classmethod
    def zeros(cls, count: int, device: torch.device) -> Int8Blocks:
        codes = torch.zeros(count, dtype=torch.int8, device=device)
        return cls(codes, codes.new_zeros(-(-count // BLOCK), dtype=torch.float32))

    @classmethod
    def of(cls, values: Tensor) -> Int8Blocks:
        """Round flat `values` of at most 32 bits."""
        blocks = cls.zeros(len(values), values.device)
        blocks.store(values)
        return blocks

    def store(self, values: Tensor) -> None:
        for where, chunk in self.chunks():
            chunk.encode(values[where].float())

    def to(self, dtype: torch.dtype) -> Tensor:
        """Return the values in a new flat tensor."""
        values = torch.empty_like(self.codes, dtype=dtype)
        for where, chunk in self.chunks():
            values[where] = chunk.decode()
        return values

    def chunks(self) -> Iterator[tuple[slice, Int8Blocks]]:
        """Yield views of bounded length, and which values they hold."""
        length = CPU_CHUNK if self.codes.is_cpu else DEVICE_CHUNK
        for start in range(0, len(self.codes), length):
            where = slice(start, start + length)
            scales = self.scales[start // BLOCK : where.stop // BLOCK]
            yield where, Int8Blocks(self.codes[where], scales)

    def decode(self) -> Tensor:
        """Return the values of a chunk in float32."""
        values = _padded(self.codes).float().mul_(self.scales[:, None])
        return values.view(-1)[: len(self.codes)]

    def encode(self, values: Tensor) -> None:
        """Overwrite a chunk with flat float32 `values`."""
        blocks = _padded(values)
        largest = blocks.abs().amax(1)
        is_finite = largest.isfinite()
        exponents = ((largest.view(torch.int32) >> 23 & 255) - 6).clamp_(min=MIN_EXPONENT)
        scales = (exponents << 23).view(torch.float32)
        inverses = (254 - exponents << 23).view(torch.float32)
        scaled = torch.where(is_finite[:, None], blocks * inverses[:, None], 0.0)
        codes = torch.where(scaled.abs() < 2, scaled.trunc(), scaled.round()).clamp_(-127, 127)
        self.codes.copy_(codes.view(-1)[: len(values)])
        self.scales.copy_(torch.where(is_finite, scales, torch.nan))


def _padded(flat: Tensor) -> Tensor:
    if missing := -len(flat) % BLOCK:
        flat = torch.nn.functional.pad(flat, (0, missing))
    return flat.reshape(-1, BLOCK)
