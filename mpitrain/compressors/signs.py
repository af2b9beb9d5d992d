"""Signs: of each number little more than whether it is above or below zero."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.blocks import BLOCK, Blocks, Grid, Rule, halved, in_blocks
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Segment
from mpitrain.compressors.quantizers import Int8


@dataclass(frozen=True)
class Sign(Blocks):
    """Each rank votes with the sign of its gradient, in 2 bits: the result is 1, -1, or 0 at a tie.

    The size of a gradient is lost: it takes a learning rate of its own, smaller by much, and keeps
    nothing to make up for it. `EFSign` trains better at the same cost. Of several backwards a step
    all but the last belong into `optimizer.no_sync()`.

    Source: Bernstein et al., signSGD with majority vote (ICLR 2019), algorithm 1.
    """

    moves: ClassVar[bool] = False
    absolute: ClassVar[bool] = True
    once: ClassVar[bool] = True

    def talk(
        self,
        code: Sign,
        values: torch.Tensor,
        left: torch.Tensor | None,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Count the votes."""
        yield from two_step(code, values, left, runs, seat)
        values.mul_(seat.scale)

    @property
    def grid(self) -> Grid:
        """Return the three votes."""
        return Grid(2, 1, Rule.ONE)


@dataclass(frozen=True)
class EFSign(Blocks):
    """Gradients travel as signs, in 2 bits, times the mean size in their block.

    What is lost is added to the next ones. Means travel in 8 bits.

    Source: Karimireddy et al., Error feedback fixes signSGD (ICML 2019), algorithm 2; in blocks:
    Zheng et al., Communication-efficient distributed blockwise momentum SGD (NeurIPS 2019).
    """

    feedback: ClassVar[bool] = True  # type: ignore[misc]  # no option here
    answer: ClassVar[Any] = Int8()

    @property
    def grid(self) -> Grid:
        """Return the three values."""
        return Grid(2, 1, Rule.AVERAGE)


@dataclass(frozen=True)
class OneBit:
    """Gradients travel as one bit: the mean of what is above zero in their block, or of what below.

    What is lost is added to the next ones. Means travel in 8 bits. A gradient that is exactly zero
    for a while, beside others in its block that are not, moves a little back and forth.

        message    | both means of each block, float32 | a bit a number, of whole blocks |

    Source: Seide et al., 1-bit stochastic gradient descent (Interspeech 2014), section 2, with
    blocks for columns.
    """

    unit: ClassVar[int] = BLOCK
    feedback: ClassVar[bool] = True
    talk = staticmethod(two_step)
    answer: ClassVar[Any] = Int8()

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values."""
        return -(-count // BLOCK) * (8 + BLOCK // 8)

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write both means of each block and the bits into `message`."""
        if library := native.fitting(values):
            library.mt_pack_signs(
                values.data_ptr(), values.numel(), message.data_ptr(), native.place(left)
            )
            return
        blocks = in_blocks(values)
        below = blocks < 0
        means = torch.stack(
            [
                halved(torch.where(below, 0, blocks)) / (blocks > 0).sum(1).clamp(min=1),
                halved(torch.where(blocks > 0, 0, blocks)) / below.sum(1).clamp(min=1),
            ],
            1,
        )
        end = 8 * len(blocks)
        message[:end].view(torch.float32).copy_(means.view(-1))
        bits = below.view(-1, 8, BLOCK // 8) << torch.arange(8, device=values.device)[:, None]
        message[end : end + BLOCK // 8 * len(blocks)].copy_(bits.sum(1).view(-1))
        if left is not None:
            torch.sub(values, self._decoded(message, values.numel()), out=left)

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of the numbers that the rows of `messages` stand for."""
        if library := native.fitting(total):
            native.summed(library.mt_sum_signs, messages, total)
            return
        for number, message in enumerate(messages):
            (total.add_ if number else total.copy_)(self._decoded(message, total.numel()))

    @staticmethod
    def _decoded(message: torch.Tensor, count: int) -> torch.Tensor:
        blocks = -(-count // BLOCK)
        end = 8 * blocks
        means = message[:end].view(torch.float32).view(-1, 2, 1)
        packed = message[end : end + BLOCK // 8 * blocks].view(-1, 1, BLOCK // 8)
        below = packed >> torch.arange(8, device=message.device)[:, None] & 1
        below = below.view(-1, BLOCK).bool()
        return torch.where(below, means[:, 1], means[:, 0]).view(-1)[:count]
