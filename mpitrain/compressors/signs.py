"""Compresses gradients to their signs."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Residual, Segments
from mpitrain.compressors.quantizers import BLOCK, Blocks, Grid, Int8, Rule, pairwise_sum, to_blocks


@dataclass(frozen=True)
class Sign(Blocks):
    """Replace each gradient by the majority vote of its signs: 1, -1, or 0 for a tie.

    It sends 2 bits per element. Magnitudes are lost and there is no error feedback, so it needs a
    much smaller learning rate. `EFSign` converges better at the same cost. For gradient
    accumulation, run all backward passes but the last under `optimizer.no_sync()`.

    Source: Bernstein et al., signSGD with majority vote (ICLR 2019), algorithm 1.
    """

    moves: ClassVar[bool] = False
    absolute: ClassVar[bool] = True
    once: ClassVar[bool] = True
    grid = Grid(2, 1, Rule.ONE)

    def talk(
        self, codec: Any, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        yield from two_step(codec, values, residual, segments, ctx)
        values.mul_(ctx.scale)


@dataclass(frozen=True)
class EFSign(Blocks):
    """Send signs scaled by their block's mean magnitude, with error feedback.

    Gradients take 2 bits per element and averages 8.

    Source: Karimireddy et al., Error feedback fixes signSGD (ICML 2019), algorithm 2; blocks as in
    Zheng et al., Communication-efficient distributed blockwise momentum SGD (NeurIPS 2019).
    """

    feedback = True
    answer = Int8()
    grid = Grid(2, 1, Rule.AVERAGE)


@dataclass(frozen=True)
class OneBit:
    """Send one bit per gradient, with error feedback.

    The bit selects the mean of the positive or of the negative values in its block of 256. Averages
    take 8 bits. A gradient that stays exactly zero oscillates slightly if its block is not zero.

    Source: Seide et al., 1-bit stochastic gradient descent (Interspeech 2014), section 2, with
    blocks in place of columns.
    """

    unit: ClassVar[int] = BLOCK
    feedback: ClassVar[bool] = True
    talk = staticmethod(two_step)
    answer = Int8()

    def length(self, count: int) -> int:
        return -(-count // BLOCK) * (8 + BLOCK // 8)  # two float32 means per block, then the bits

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        if library := native.library_for(values):
            outputs = message.data_ptr(), native.address(left)
            library.mt_pack_signs(values.data_ptr(), values.numel(), *outputs)
            return
        blocks = to_blocks(values)
        positive, negative = blocks > 0, blocks < 0
        high = pairwise_sum(torch.where(negative, 0, blocks)) / positive.sum(1).clamp(min=1)
        low = pairwise_sum(torch.where(positive, 0, blocks)) / negative.sum(1).clamp(min=1)
        start = 8 * len(blocks)
        message[:start].view(torch.float32).copy_(torch.stack([high, low], 1).view(-1))
        bits = negative.view(-1, 8, BLOCK // 8) << torch.arange(8, device=values.device)[:, None]
        message[start : start + BLOCK // 8 * len(blocks)].copy_(bits.sum(1).view(-1))
        if left is not None:
            torch.sub(values, self._decode(message, values.numel()), out=left)

    def sum(self, messages: Tensor, total: Tensor) -> None:
        if not native.try_sum("mt_sum_signs", messages, total):
            native.sum_into(total, (self._decode(row, total.numel()) for row in messages))

    @staticmethod
    def _decode(message: Tensor, count: int) -> Tensor:
        blocks = -(-count // BLOCK)
        start = 8 * blocks
        means = message[:start].view(torch.float32).view(-1, 2, 1)
        packed = message[start : start + BLOCK // 8 * blocks].view(-1, 1, BLOCK // 8)
        negative = (packed >> torch.arange(8, device=message.device)[:, None] & 1).view(-1, BLOCK)
        return torch.where(negative.bool(), means[:, 1], means[:, 0]).view(-1)[:count]
