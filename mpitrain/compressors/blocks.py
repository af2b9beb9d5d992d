"""Blocks: small integers with a scale for each block of 256 numbers.

    message    | scales, float32, one a block | integers of 8, 4 or 2 bits, of whole blocks |

What is not finite makes its whole block so, on all ranks.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import replace
from enum import IntEnum
from typing import Any, ClassVar, NamedTuple

import torch

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step

BLOCK = 256


class Rule(IntEnum):
    """What the scale of a block is, as in native/blocks.c."""

    LARGEST = 0  # the largest number gets the largest integer
    LENGTH = 1  # a number as long as the block as a vector does
    AVERAGE = 2  # the mean magnitude of what is not zero; the integers are signs
    ONE = 3  # 1; the integers are signs


class Grid(NamedTuple):
    """Which integers stand for numbers."""

    bits: int  # of an integer
    levels: int  # the largest integer
    rule: Rule = Rule.LARGEST
    draws: bool = False  # rounded up or down so that the mean of many roundings is the number


class Blocks(ABC):
    """A frozen dataclass with a `grid`, and with a `seed` if that draws."""

    unit: ClassVar[int] = BLOCK
    feedback: bool = False
    talk = staticmethod(two_step)

    @property
    @abstractmethod
    def grid(self) -> Grid:
        """Which integers travel."""

    def drawn(self, seed: int) -> Any:
        """Return it with a random stream of its own, if it has one."""
        if not self.grid.draws:
            return self
        changed: Any = self
        return replace(changed, seed=(changed.seed * 0x9E3779B1 ^ seed) & 0xFFFFFFFF)

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values."""
        blocks = -(-count // BLOCK)
        return -(-blocks * (4 + BLOCK // 8 * self.grid.bits) // 8) * 8

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write `values`, rounded to steps of their block's scale, into `message`."""
        grid, seed = self.grid, getattr(self, "seed", 0)
        if library := native.fitting(values):
            library.mt_pack_blocks(
                values.data_ptr(),
                values.numel(),
                grid.bits,
                grid.levels,
                grid.rule,
                grid.draws,
                seed,
                message.data_ptr(),
                native.place(left),
            )
            return
        blocks = in_blocks(values)
        scales = _scales(blocks, grid)
        if grid.rule >= Rule.AVERAGE:
            integers = blocks.sign()
        else:
            integers = blocks / scales[:, None]
            if grid.draws:
                integers.clamp_(-grid.levels, grid.levels).add_(_noise(integers, seed))
            integers.round_()
        lengths = 4 * len(scales), BLOCK // 8 * grid.bits * len(scales)
        message[: lengths[0]].view(torch.float32).copy_(scales)
        message[lengths[0] : sum(lengths)].copy_(_packed(integers, grid.bits).view(-1))
        if left is not None:
            left.copy_(values)
            left.sub_((integers * scales[:, None]).view(-1)[: values.numel()])

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of the numbers that the rows of `messages` stand for."""
        bits, count = self.grid.bits, total.numel()
        if library := native.fitting(total):
            native.summed(library.mt_sum_blocks, messages, total, bits)
            return
        end = 4 * -(-count // BLOCK)
        for number, message in enumerate(messages):
            integers = _unpacked(message[end : end + 8 * bits * end], bits)
            decoded = (integers * message[:end].view(torch.float32)[:, None]).view(-1)[:count]
            (total.add_ if number else total.copy_)(decoded)


def in_blocks(values: torch.Tensor) -> torch.Tensor:
    """Return `values` in float32, (blocks, 256); zeros behind the last."""
    missing = -values.numel() % BLOCK
    values = values.to(torch.float32)
    if missing:
        values = torch.nn.functional.pad(values, (0, missing))
    return values.view(-1, BLOCK)


def halved(blocks: torch.Tensor) -> torch.Tensor:
    """Return the sum of each block, each half added to the other: one order everywhere."""
    while blocks.shape[1] > 1:
        half = blocks.shape[1] // 2
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks[:, 0]


def _scales(blocks: torch.Tensor, grid: Grid) -> torch.Tensor:
    tiny = torch.finfo(torch.float32).tiny
    sizes = blocks.abs()
    if grid.rule == Rule.AVERAGE:
        return halved(sizes) / (blocks != 0).sum(1).clamp(min=1)
    largest = sizes.amax(1)
    if grid.rule == Rule.ONE:
        return torch.where(largest < torch.inf, 1.0, torch.nan)
    largest.clamp_(min=tiny)
    if grid.rule == Rule.LENGTH:
        squares = halved((sizes / largest[:, None]).square_())
        largest *= squares.double().sqrt_().float()  # torch's root of a float may miss its last bit
    return largest.div_(grid.levels).clamp_(min=tiny)


def _noise(blocks: torch.Tensor, seed: int) -> torch.Tensor:
    """Return even steps between -1/2 and 1/2 for each number; both halves of a word serve."""
    words = native.drawn(seed, blocks.numel() // 2, blocks.device).view(-1, BLOCK // 2)
    return (
        torch.cat([words & 0xFFFF, words >> 16], 1)
        .to(torch.float32)
        .mul_(2**-16)
        .sub_(0.5 - 2**-17)
    )


def _packed(integers: torch.Tensor, bits: int) -> torch.Tensor:
    """Return integers, (blocks, 256), as bytes, (blocks, 32 * bits)."""
    if bits == 8:
        return integers.to(torch.int8).view(torch.uint8)
    digits = (integers + _offset(bits)).to(torch.uint8)
    packed, *others = digits.split(32 * bits, 1)
    for place, other in enumerate(others, 1):
        packed = packed | other << bits * place
    return packed


def _unpacked(message: torch.Tensor, bits: int) -> torch.Tensor:
    """Return what `_packed` was given."""
    if bits == 8:
        return message.view(torch.int8).view(-1, BLOCK)
    packed = message.view(-1, 32 * bits)
    digits = torch.cat([packed >> bits * place & (1 << bits) - 1 for place in range(8 // bits)], 1)
    return digits.to(torch.int8) - _offset(bits)


def _offset(bits: int) -> int:
    """Return what is added to integers that travel without a sign."""
    return {4: 8, 2: 1}[bits]
