"""Compresses gradients by quantization to 8, 4 or 2 bits per element.

Stochastic rounding is unbiased, so it needs no error feedback, but it adds noise.
A block quantizer sends one float32 scale per block of 256, then the integers of whole blocks.
A non-finite value makes its whole block non-finite, on all ranks.
"""

from abc import abstractmethod
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import two_step
from mpitrain.compressors.formats import BLOCK, Rule
from mpitrain.compressors.fused import Kernels, divide_
from mpitrain.compressors.log_blocks import LogLevels
from mpitrain.compressors.protocol import Residual
from mpitrain.compressors.rows import RowCodec, mix_seeds
from mpitrain.config import check_choice
from mpitrain.errors import UsageError

ROUNDINGS = ("nearest", "stochastic")
_ZERO_POINT = {4: 8, 2: 1}  # by bit width: added to make the integers unsigned


class Grid(NamedTuple):
    bits: int  # per integer
    levels: int  # the largest integer
    rule: Rule = Rule.LARGEST
    draws: bool = False  # stochastic rounding


class Blocks(RowCodec):
    """Base class of block quantizers: frozen dataclasses, with a `seed` if they are stochastic."""

    unit: ClassVar[int] = BLOCK
    feedback: bool = False
    talk = staticmethod(two_step)
    _native = "blocks"

    @property
    @abstractmethod
    def grid(self) -> Grid: ...

    @property
    def stochastic(self) -> bool:
        return self.grid.draws

    @property
    def _native_options(self) -> tuple[int, ...]:
        return (self.grid.bits,)

    def _kernels(self) -> Kernels | None:
        return Kernels(torch.uint8, *self.grid) if self._keeps_methods_of(Blocks) else None

    def with_seed(self, seed: int) -> Any:
        return reseeded(self, seed) if self.grid.draws else self

    def length(self, count: int) -> int:
        blocks = -(-count // BLOCK)
        return -(-blocks * (4 + BLOCK // 8 * self.grid.bits) // 8) * 8

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        grid, (rows, count) = self.grid, values.shape
        options = native.address(residual), native.address(seeds), grid.bits, grid.levels, grid.rule
        if native.try_rows("mt_pack_levels", messages, values, *options):
            return
        blocks = to_blocks(values)
        scales = _scales(blocks, grid)
        noise = _noise(blocks, seeds) if grid.draws else None
        integers = _round(blocks, scales, grid, noise)
        if grid.rule == Rule.ADAPTIVE:
            integers, scales = _with_log_levels(blocks, integers, scales, grid.bits, noise)
        for part, content in zip(
            self._split(messages, count), (scales, _pack(integers, grid.bits)), strict=True
        ):
            part.copy_(content.view(part.shape))
        if residual is not None:
            decoded = _to_values(integers, scales, grid)
            residual.copy_(values).sub_(decoded.view(rows, -1)[:, :count])

    def _decode(self, messages: Tensor, count: int) -> Tensor:
        scales, packed = self._split(messages, count)
        bits = self.grid.bits
        if bits == 8:
            integers = packed.view(torch.int8)
        else:
            digits = [packed >> shift & (1 << bits) - 1 for shift in range(0, 8, bits)]
            integers = torch.cat(digits, 2).to(torch.int8) - _ZERO_POINT[bits]
        return _to_values(integers, scales, self.grid).flatten(1)[:, :count]

    def _split(self, messages: Tensor, count: int) -> tuple[Tensor, Tensor]:
        """Return views of the scales, (rows, blocks), and the integers, (rows, blocks, bytes)."""
        blocks, width = -(-count // BLOCK), BLOCK // 8 * self.grid.bits
        packed = messages[:, 4 * blocks : (4 + width) * blocks].unflatten(1, (blocks, width))
        return messages[:, : 4 * blocks].view(torch.float32), packed


@dataclass(frozen=True)
class _EvenBlocks(Blocks):
    even_grid: Grid
    seed: int

    @property
    def grid(self) -> Grid:
        return self.even_grid


def with_even_levels(codec: Any) -> Any:
    """Return an encoder for `codec` that never chooses logarithmic levels."""
    if type(codec) not in (Int8, Int4):
        return codec
    return _EvenBlocks(codec.grid._replace(rule=Rule.LARGEST), codec.seed)


def reseeded(codec: Any, seed: int) -> Any:
    """Return a copy of a dataclass with `seed` mixed into its own."""
    return replace(codec, seed=mix_seeds(codec.seed, seed))


def to_blocks(values: Tensor) -> Tensor:
    """Return `values` as float32 of shape (blocks, 256). Each row is padded with zeros."""
    values = values.to(torch.float32)
    if missing := -values.shape[-1] % BLOCK:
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
    return divide_(largest, grid.levels).clamp_(min=tiny)


def _round(blocks: Tensor, scales: Tensor, grid: Grid, noise: Tensor | None) -> Tensor:
    """Return the integers of `blocks` for even levels, as float32."""
    if grid.rule in (Rule.AVERAGE, Rule.ONE):
        return blocks.sign()
    integers = blocks / scales[:, None]
    if noise is not None:
        integers.clamp_(-grid.levels, grid.levels).add_(noise)
    return integers.round_()


def _with_log_levels(
    blocks: Tensor, integers: Tensor, scales: Tensor, bits: int, noise: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return `integers` and `scales`, replaced for the blocks that need logarithmic levels."""
    levels = LogLevels.choose(blocks, bits)
    if levels is None:
        return integers, scales
    log_integers = levels.encode(blocks, 0.5 if noise is None else 0.5 - noise)
    integers = torch.where(levels.is_used, log_integers, integers)
    return integers, torch.where(levels.is_used[:, 0], levels.to_scales()[:, 0], scales)


def _to_values(integers: Tensor, scales: Tensor, grid: Grid) -> Tensor:
    """Return the values of `integers`, which have one more dimension than `scales`."""
    values = integers * scales[..., None]
    if grid.rule != Rule.ADAPTIVE:
        return values
    levels = LogLevels.from_scales(scales[..., None], grid.bits)
    if levels is None:
        return values
    return torch.where(levels.is_used, levels.decode(integers), values)


def _noise(blocks: Tensor, seeds: Tensor) -> Tensor:
    """Return uniform noise in (-1/2, 1/2). Each random word supplies two values."""
    count = blocks.numel() // len(seeds) // 2
    words = native.random_words(seeds[:, None], count, blocks.device).view(-1, BLOCK // 2)
    return torch.cat([words & 0xFFFF, words >> 16], 1).float().mul_(2**-16).sub_(0.5 - 2**-17)


def _pack(integers: Tensor, bits: int) -> Tensor:
    """Pack integers of shape (blocks, 256) into bytes of shape (blocks, 32 * bits)."""
    if bits == 8:
        return integers.to(torch.int8).view(torch.uint8)
    packed, *others = (integers + _ZERO_POINT[bits]).to(torch.uint8).split(32 * bits, 1)
    for position, other in enumerate(others, 1):
        packed = packed | other << bits * position
    return packed


@dataclass(frozen=True)
class Int8(Blocks):
    """Send gradients as 8-bit integers, with one float32 scale per block of 256.

    Sums are computed in float32. The error is at most 1/254 of the block's largest magnitude, once
    for each rank's gradients and once for the average.

    A block gets logarithmic levels instead, in as many bytes, if half of its values would become
    zero or several are far below that limit. The relative error is then at most 7 % for its large
    values, and 14 % for the small ones down to its lowest level. So a layer keeps learning if its
    inputs differ in scale by a factor of 10,000.

    Like the other quantizers, it sends at most twice its encoded size on any number of ranks. Each
    sender's chunk is padded to a block, so with thousands of senders a short bucket saves nothing.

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
        return Grid(8, 127, Rule.ADAPTIVE, draws=self.rounding == "stochastic")


@dataclass(frozen=True)
class Int4(Blocks):
    """Send gradients as 4-bit integers, with one float32 scale per block of 256.

    The error is at most 1/14 of the block's largest magnitude. As in `Int8`, a block whose values
    differ widely in scale gets logarithmic levels instead. They are 2 to 32 times apart, so such a
    block relies on error feedback.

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
        return Grid(4, 7, Rule.ADAPTIVE, draws=self.rounding == "stochastic")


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
    mean_compressor = Int8("stochastic")
    grid = Grid(2, 1, draws=True)


@dataclass(frozen=True)
class Natural(RowCodec):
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
    with_seed = reseeded
    stochastic = True
    _native = "power"
    _lowest: ClassVar[int] = 37  # the biased float32 exponent sent as 0, as in native/casts.c

    def length(self, count: int) -> int:
        return -(-count // 8) * 8

    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        count = values.shape[1]
        if not native.try_rows("mt_pack_power", messages, values, native.address(seeds)):
            bits = values.to(torch.float32).view(torch.int32).to(torch.int64)
            words = native.random_words(seeds[:, None], count, values.device)
            power = ((bits & 0x7FFFFFFF) + (words & 0x7FFFFF) >> 23) - self._lowest
            messages[:, :count].copy_(power.clamp_(0, 127) | (bits < 0) * 128)
        if residual is not None:
            self.decode_rows(messages, residual)
            torch.sub(values, residual, out=residual)

    def _decode(self, messages: Tensor, count: int) -> Tensor:
        codes = messages[:, :count]
        power = codes.to(torch.int32) & 127
        decoded = ((power + self._lowest) << 23).view(torch.float32)
        decoded = torch.where(power == 0, 0, torch.where(power == 127, torch.nan, decoded))
        return torch.where(codes > 127, -decoded, decoded)
