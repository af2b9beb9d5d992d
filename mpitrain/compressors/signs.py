"""Compresses gradients to their signs."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.formats import BLOCK, Rule
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Residual, Segments
from mpitrain.compressors.quantizers import Blocks, Grid, Int8, pairwise_sum, to_blocks
from mpitrain.compressors.rows import RowCodec


@dataclass(frozen=True)
class Sign(Blocks):
    """Replace each gradient by the majority vote of its signs: 1, -1, or 0 for a tie.

    Magnitudes are lost and there is no error feedback, so it needs its own learning rate: a much
    smaller one with SGD, and often a larger one with Adam. For gradient accumulation, run all
    backward passes but the last under `optimizer.no_sync()`. In a hierarchical exchange, each node
    has one vote: the sign of its average.

    Source: Bernstein et al., signSGD with majority vote (ICLR 2019), algorithm 1. The authors send
    1 bit per element and vote on each rank's momentum, as `synchronizer="majority_vote"` does. This
    compressor sends 2 bits, to represent zeros and ties, and votes on gradients.
    """

    supports_deltas: ClassVar[bool] = False
    needs_loss_scale: ClassVar[bool] = True
    needs_whole_step: ClassVar[bool] = True
    node_split: ClassVar[str] = "elements"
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
    mean_compressor = Int8()
    grid = Grid(2, 1, Rule.AVERAGE)


@dataclass(frozen=True)
class OneBit(RowCodec):
    """Send one bit per gradient, with error feedback.

    The bit selects the mean of the positive or of the negative values in its block of 256. Averages
    take 8 bits. A gradient that stays exactly zero oscillates slightly if its block is not zero.

    Source: Seide et al., 1-bit stochastic gradient descent (Interspeech 2014), section 2, with
    blocks in place of columns.
    """

    unit: ClassVar[int] = BLOCK
    feedback: ClassVar[bool] = True
    talk = staticmethod(two_step)
    mean_compressor = Int8()
    _native = "signs"

    def length(self, count: int) -> int:
        return -(-count // BLOCK) * (8 + BLOCK // 8)  # two float32 means per block, then the bits

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        if native.try_rows("mt_pack_signs", messages, values, native.address(residual)):
            return
        blocks, count = to_blocks(values), values.shape[1]
        positive, negative = blocks > 0, blocks < 0
        high = pairwise_sum(torch.where(negative, 0, blocks)) / positive.sum(1).clamp(min=1)
        low = pairwise_sum(torch.where(positive, 0, blocks)) / negative.sum(1).clamp(min=1)
        bits = negative.view(-1, 8, BLOCK // 8) << torch.arange(8, device=values.device)[:, None]
        means, packed = self._split(messages, count)
        means.copy_(torch.stack([high, low], 1).view(means.shape))
        packed.copy_(bits.sum(1).view(packed.shape))
        if residual is not None:
            torch.sub(values, self._decode(messages, count), out=residual)

    def _decode(self, messages: Tensor, count: int) -> Tensor:
        means, packed = self._split(messages, count)
        shifts = torch.arange(8, device=messages.device)[:, None]
        negative = (packed[:, :, None] >> shifts & 1).flatten(2).bool()
        return torch.where(negative, means[..., 1:], means[..., :1]).flatten(1)[:, :count]

    @staticmethod
    def _split(messages: Tensor, count: int) -> tuple[Tensor, Tensor]:
        """Return views of the means, (rows, blocks, 2), and the bits, (rows, blocks, 32)."""
        blocks, width = -(-count // BLOCK), BLOCK // 8
        means = messages[:, : 8 * blocks].view(torch.float32).unflatten(1, (blocks, 2))
        return means, messages[:, 8 * blocks : (8 + width) * blocks].unflatten(1, (blocks, width))
