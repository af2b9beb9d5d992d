"""Quantizes blocks of 256 values to small integers with one scale per block.

    message    | one float32 scale per block | 8-, 4- or 2-bit integers, padded to whole blocks |

A non-finite value makes its whole block non-finite, on all ranks.
"""

from abc import ABC, abstractmethod
from dataclasses import replace
from enum import IntEnum
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.protocol import Residual

BLOCK = 256
_ZERO_POINT = {4: 8, 2: 1}  # by bit width: added to make the integers unsigned


class Rule(IntEnum):
    """How the scale of a block is chosen. The values match native/blocks.c."""

    LARGEST = 0  # the largest magnitude maps to the largest integer
    LENGTH = 1  # the L2 norm maps to the largest integer
    AVERAGE = 2  # the mean magnitude of the nonzero values; the integers are signs
    ONE = 3  # 1; the integers are signs


class Grid(NamedTuple):
    bits: int  # per integer
    levels: int  # the largest integer
    rule: Rule = Rule.LARGEST
    draws: bool = False  # stochastic rounding


class Blocks(ABC):
    """Base class of block quantizers: frozen dataclasses, with a `seed` if they are stochastic."""

    unit: ClassVar[int] = BLOCK
    feedback: bool = False
    talk = staticmethod(two_step)

    @property
    @abstractmethod
    def grid(self) -> Grid: ...

    def drawn(self, seed: int) -> Any:
        return reseeded(self, seed) if self.grid.draws else self

    def length(self, count: int) -> int:
        blocks = -(-count // BLOCK)
        return -(-blocks * (4 + BLOCK // 8 * self.grid.bits) // 8) * 8

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        grid, seed = self.grid, getattr(self, "seed", 0)
        if library := native.library_for(values):
            outputs = message.data_ptr(), native.address(left)
            library.mt_pack_blocks(values.data_ptr(), values.numel(), *grid, seed, *outputs)
            return
        blocks = to_blocks(values)
        scales = _scales(blocks, grid)
        if grid.rule >= Rule.AVERAGE:
            integers = blocks.sign()
        else:
            integers = blocks / scales[:, None]
            if grid.draws:
                integers.clamp_(-grid.levels, grid.levels).add_(_noise(integers, seed))
            integers.round_()
        start, packed = 4 * len(scales), _pack(integers, grid.bits).view(-1)
        message[:start].view(torch.float32).copy_(scales)
        message[start : start + len(packed)].copy_(packed)
        if left is not None:
            left.copy_(values).sub_((integers * scales[:, None]).view(-1)[: values.numel()])

    def sum(self, messages: Tensor, total: Tensor) -> None:
        bits = self.grid.bits
        if not native.try_sum("mt_sum_blocks", messages, total, bits):
            native.sum_into(total, (_decode(row, total.numel(), bits) for row in messages))


def reseeded(codec: Any, seed: int) -> Any:
    """Return a copy of a dataclass with `seed` mixed into its own."""
    return replace(codec, seed=(codec.seed * 0x9E3779B1 ^ seed) & 0xFFFFFFFF)


def to_blocks(values: Tensor) -> Tensor:
    """Return `values` as float32 of shape (blocks, 256), padded with zeros."""
    values = values.to(torch.float32)
    if missing := -values.numel() % BLOCK:
        values = torch.nn.functional.pad(values, (0, missing))
    return values.view(-1, BLOCK)


def pairwise_sum(blocks: Tensor) -> Tensor:
    """Sum each block by adding its halves, so that all devices add in the same order."""
    while half := blocks.shape[1] // 2:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks[:, 0]


def _scales(blocks: Tensor, grid: Grid) -> Tensor:
    tiny = torch.finfo(torch.float32).tiny
    magnitudes = blocks.abs()
    if grid.rule == Rule.AVERAGE:
        return pairwise_sum(magnitudes) / (blocks != 0).sum(1).clamp(min=1)
    largest = magnitudes.amax(1)
    if grid.rule == Rule.ONE:
        return torch.where(largest < torch.inf, 1.0, torch.nan)
    largest.clamp_(min=tiny)
    if grid.rule == Rule.LENGTH:
        squares = pairwise_sum((magnitudes / largest[:, None]).square_())
        largest *= squares.double().sqrt_().float()  # a float32 sqrt may be off in the last bit
    return largest.div_(grid.levels).clamp_(min=tiny)


def _noise(blocks: Tensor, seed: int) -> Tensor:
    """Return uniform noise in (-1/2, 1/2). Each random word supplies two values."""
    words = native.random_words(seed, blocks.numel() // 2, blocks.device).view(-1, BLOCK // 2)
    return torch.cat([words & 0xFFFF, words >> 16], 1).float().mul_(2**-16).sub_(0.5 - 2**-17)


def _pack(integers: Tensor, bits: int) -> Tensor:
    """Pack integers of shape (blocks, 256) into bytes of shape (blocks, 32 * bits)."""
    if bits == 8:
        return integers.to(torch.int8).view(torch.uint8)
    packed, *others = (integers + _ZERO_POINT[bits]).to(torch.uint8).split(32 * bits, 1)
    for position, other in enumerate(others, 1):
        packed = packed | other << bits * position
    return packed


def _decode(message: Tensor, count: int, bits: int) -> Tensor:
    start = 4 * -(-count // BLOCK)
    packed = message[start : start + 8 * bits * start].view(-1, 32 * bits)
    if bits == 8:
        integers = packed.view(torch.int8)
    else:
        digits = [packed >> shift & (1 << bits) - 1 for shift in range(0, 8, bits)]
        integers = torch.cat(digits, 1).to(torch.int8) - _ZERO_POINT[bits]
    return (integers * message[:start].view(torch.float32)[:, None]).view(-1)[:count]
