"""Codecs that send one bit per value, both to and from each chunk's owner.

A message has, for each block of 256 values:

    32 bytes   the signs; bit k of byte i is set if value 32 k + i is negative
     2 bytes   except in `Votes`: their magnitude, in bfloat16
     1 byte    bit k is set unless values 32 k to 32 k + 31 are all zero

Each of the three fields is stored for all blocks before the next begins. The last one keeps unused
embedding rows at exactly zero, and lets a rank abstain from a vote.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.cast import BF16
from mpitrain.compressors.exchange import cached_bounds, send_from_owners, send_to_owners, two_step
from mpitrain.compressors.formats import BLOCK, GROUP, GROUPS, INT1_GAIN
from mpitrain.compressors.fused import Kernels
from mpitrain.compressors.protocol import Codec, ExchangeSteps, RankContext, Residual, Segments
from mpitrain.compressors.quantizers import pairwise_sum, reseeded, to_blocks
from mpitrain.compressors.rows import RowCodec, average_rows, kernels_for


class SignBits(RowCodec):
    """The message format that these codecs share."""

    unit: ClassVar[int] = BLOCK
    scaled: ClassVar[bool]
    _native = "bits"

    @property
    def _native_options(self) -> tuple[int, ...]:
        return (self.scaled,)

    def length(self, count: int) -> int:
        blocks = -(-count // BLOCK)
        return -(-blocks * (GROUP + 2 * self.scaled + 1) // 8) * 8

    def _decode(self, messages: Tensor, count: int) -> Tensor:
        bits, scales, nonzero = self._split(messages, count)
        shifts = torch.arange(GROUPS, dtype=torch.uint8, device=messages.device)[:, None]
        scale = scales.float()[..., None, None] if self.scaled else 1.0
        values = torch.where((bits[:, :, None] >> shifts & 1).bool(), -scale, scale)
        values = torch.where((nonzero[..., None, None] >> shifts & 1).bool(), values, 0.0)
        return values.flatten(1)[:, :count]

    def _split(self, messages: Tensor, count: int) -> tuple[Tensor, Tensor, Tensor]:
        """Return views of the three fields: (rows, blocks, 32), and twice (rows, blocks)."""
        blocks = -(-count // BLOCK)
        signs_end, scales_end = GROUP * blocks, (GROUP + 2 * self.scaled) * blocks
        scales = messages[:, signs_end:scales_end].view(torch.bfloat16)
        bits = messages[:, :signs_end].unflatten(1, (blocks, GROUP))
        return bits, scales, messages[:, scales_end : scales_end + blocks]


@dataclass(frozen=True)
class Votes(SignBits):
    """Replace values by the majority of the ranks' signs: 1, -1, or 0 for a group of zeros.

    A zero among other values, such as a tie, gets a random sign, and in the following step the
    opposite one. Two steps in which nothing else changes therefore cancel exactly.
    """

    seed: int = field(default=0, compare=False)
    flip: bool = field(default=False, compare=False)  # whether to invert the random signs
    feedback: ClassVar[bool] = False
    scaled = False
    stochastic = True
    with_seed = reseeded

    def talk(
        self, codec: Any, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        pair, second = divmod(ctx.turn, 2)
        codec = replace(self, flip=bool(second))
        ctx = ctx._replace(turn=pair)
        return two_step(codec, values, None, segments, ctx)

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        if native.try_rows("mt_pack_votes", messages, values, native.address(seeds), self.flip):
            return
        groups = to_blocks(values).view(len(values), -1, GROUPS, GROUP)
        bits, _, nonzero = self._split(messages, values.shape[1])
        words = native.random_words(seeds[:, None], bits[0].numel() // 4, values.device)
        coins = words[..., None] >> torch.arange(0, 32, 8, device=values.device) & 255
        coins = coins.to(torch.uint8).view(bits.shape) ^ 255 * self.flip
        bits.copy_(_pack(groups < 0) | coins & ~_pack(groups > 0))
        nonzero.copy_(_pack((groups != 0).any(3, keepdim=True))[..., 0])


@dataclass(frozen=True)
class ScaledSigns(SignBits):
    """Send signs times their block's mean magnitude, with error feedback in both directions.

    The owner of a chunk does not send its own values for it, so it adds them unrounded. Its
    residual there is thus free to hold the error of the average: the server error of 1-bit Adam.
    The average is clipped to [-limit, limit] before it is encoded, and the excess is dropped.

    The residual may be `values` itself. It is then complete, and still there, at the all-gather.
    """

    limit: float = torch.inf
    gain: ClassVar[float] = 1.0  # factor of the mean magnitude
    feedback: ClassVar[bool] = True
    # A rank's error is smaller than its input, and the average's is within `limit`. The latter is
    # stored times the number of ranks, which the check for a growing residual would misread.
    bounded_residual: ClassVar[bool] = True
    scaled = True

    def talk(
        self, codec: Any, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
    ) -> ExchangeSteps:
        return self._exchange(self, values, residual, segments, ctx)

    def _exchange(
        self,
        sender: Codec,
        values: Tensor,
        residual: Residual,
        segments: Segments,
        ctx: RankContext,
    ) -> ExchangeSteps:
        """`sender` encodes `values` for the owners."""
        bounds = cached_bounds(values.numel(), ctx.size, BLOCK)
        own = slice(bounds[ctx.rank], bounds[ctx.rank + 1])
        received = yield from send_to_owners(sender, values, residual, ctx, bounds)
        own_residual = None if residual is None else residual[own]  # a timing probe has none
        encode = partial(self._encode_mean, received, values[own], own_residual)
        yield from send_from_owners(self, encode, values, residual, segments, ctx, bounds)

    def _encode_mean(
        self, received: Tensor, scratch: Tensor, residual: Residual, message: Tensor
    ) -> None:
        """Encode the mean of the `received` rows and of the owner's `residual`, and renew that."""
        if residual is not None and self._try_mean_kernel(received, residual, message):
            return
        size = len(received)
        mean = scratch if residual is None else torch.empty_like(scratch)  # it may be `residual`
        average_rows(self, received, mean)
        if residual is not None:
            mean.add_(residual, alpha=1 / size).clamp_(-self.limit, self.limit)
        self.encode(mean, message, residual)
        if residual is not None:
            residual.mul_(size)

    def _try_mean_kernel(self, received: Tensor, residual: Tensor, message: Tensor) -> bool:
        """Do all of `_encode_mean` in one Triton or C kernel. Return False if there is none."""
        kernels = kernels_for(self, residual, received) if residual.dtype == torch.float32 else None
        if kernels is not None:
            kernels.encode_mean(received, residual, message)
            return True
        if not (native.library_for(residual) and self._keeps_methods_of(ScaledSigns)):
            return False
        kernel = native.fma_kernel("mt_pack_mean_bits")
        if kernel is None:
            return False
        native.call_rows(kernel, received, residual, message.data_ptr(), self.gain, self.limit)
        return True

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        if native.try_rows("mt_pack_bits", messages, values, native.address(residual), self.gain):
            return
        blocks, count = to_blocks(values), values.shape[1]
        groups = blocks.view(len(values), -1, GROUPS, GROUP)
        used = (groups != 0).any(3, keepdim=True)
        bits, scales, nonzero = self._split(messages, count)
        means = pairwise_sum(blocks.abs()) / (GROUP * used.sum(2).view(-1).clamp(min=1))
        means *= self.gain
        truncated = (means.view(torch.int32) >> 16).to(torch.int16).view(torch.bfloat16)
        scales.copy_(truncated.view(scales.shape))
        bits.copy_(_pack(groups < 0))
        nonzero.copy_(_pack(used)[..., 0])
        if residual is not None:
            torch.sub(values, self._decode(messages, count), out=residual)


@dataclass(frozen=True)
class Int1(ScaledSigns):
    """Send one bit per value and per average, with error feedback for both: 1/29 of the bytes.

    It is made for parameter deltas; see `LeanDiLoCo`. The signs of a block of 256 share one
    scale. Zeros stay exact only in aligned groups of 32. Small tensors are sent as bfloat16.

    A lone large value in a block gets the same magnitude as the others, so it arrives over many
    exchanges.

    Source: Tang et al., DoubleSqueeze (ICML 2019), with a larger scale.
    """

    limit: float = field(default=torch.inf, init=False, repr=False)
    gain: ClassVar[float] = INT1_GAIN
    node_split: ClassVar[str] = "elements"
    small = BF16()

    def _kernels(self) -> Kernels | None:
        return Kernels(torch.uint8, bits=1) if type(self) is Int1 else None


@dataclass(frozen=True)
class _AddingSender(SignBits):
    """Encodes values + scale * decay * residual as `Int1` does, in one pass of a C kernel."""

    kernel: Callable[..., None]
    decay: float
    scale: float
    scaled = True

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        options = native.address(residual), Int1.gain, self.decay, self.scale
        native.call_rows(self.kernel, messages, values, *options)


def talk_with_residual(
    compressor: Any, values: Tensor, decay: float, scale: float
) -> Callable[..., ExchangeSteps] | None:
    """Return a `talk` that first adds scale * decay * residual, if a kernel can do so for free.

    A CPU encodes more slowly than it reads memory, so the addition hides behind the encoding.
    """
    if type(compressor) is not Int1 or not native.library_for(values):
        return None
    kernel = native.fma_kernel("mt_add_and_pack_bits")
    if kernel is None:
        return None
    sender = _AddingSender(kernel, decay, scale)
    return lambda _, *arguments: compressor._exchange(sender, *arguments)


def _pack(flags: Tensor) -> Tensor:
    """Pack booleans of shape (rows, blocks, 8, n) into bytes of shape (rows, blocks, n)."""
    shifts = torch.arange(GROUPS, dtype=torch.uint8, device=flags.device)[:, None]
    return (flags.to(torch.uint8) << shifts).sum(2, dtype=torch.uint8)
