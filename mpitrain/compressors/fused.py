"""Runs the casts and block quantizers as Triton kernels on GPUs, once they have passed a check.

Each process decides for itself, because the torch code gives the same bits. The host waits for the
device only in the check, and when it first sees the padding of a bucket.
"""

from collections.abc import Callable, Hashable
from functools import cache
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mpitrain import config
from mpitrain.compressors.formats import BLOCK
from mpitrain.compressors.protocol import Gaps, Residual, hash_word
from mpitrain.utils.log import get_logger

DEVICE_TYPE = "cuda"  # ROCm too
DTYPES = torch.float32, torch.bfloat16
MAX_COUNT = 1 << 33  # ROCm launches fewer than 2^32 threads, and a block takes 64


class Seeds(NamedTuple):
    """Row i has the seed `seed ^ hash_word(key, stream + i)`; by default, row 0 has `seed`."""

    seed: int = 0
    key: int = 0
    stream: int = 0


class Kernels(NamedTuple):
    """The kernels of one message format. Each method is one launch on the current stream.

    `values` is flat, and each row of `messages` holds `chunk` of them; the last may hold fewer.
    """

    dtype: torch.dtype  # of the messages; the other fields are those of `quantizers.Grid`
    bits: int = 16
    levels: int = 0
    rule: int = 0
    stochastic: bool = False

    def encode(
        self, values: Tensor, messages: Tensor, chunk: int, residual: Residual, seeds: Seeds
    ) -> None:
        if residual is None:
            residual = _no_residual(values.device)
        grid = self.bits, self.levels, int(self.rule), self.stochastic
        self._launch("encode", values, messages, chunk, residual, residual.numel(), *seeds, *grid)

    def decode(self, messages: Tensor, values: Tensor, chunk: int, gaps: Gaps, offset: int) -> None:
        """Decode each row, and zero the `gaps` of the bucket in which `values` is at `offset`."""
        padding = _gap_table(gaps, values.device), len(gaps), offset
        self._launch("decode", values, messages, chunk, 1, 1, *padding, self.bits)

    def sum(self, messages: Tensor, total: Tensor, divisor: int = 1) -> None:
        """Add the rows in their order, in float32."""
        options = messages.shape[0], divisor, _gap_table((), total.device), 0, 0, self.bits
        self._launch("decode", total, messages, total.numel(), *options)

    def encode_mean(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        """Do the work of an `Int1` chunk's owner; see `ScaledSigns._encode_mean`."""
        options = message, len(received), 1 / len(received)
        self._launch("encode_mean", residual, received, len(residual), *options)

    def _launch(self, name: str, values: Tensor, messages: Tensor, chunk: int, *rest: Any) -> None:
        if not len(values):
            return
        rows, remainder = divmod(len(values), chunk)
        programs = rows * -(-chunk // BLOCK) + -(-remainder // BLOCK)
        # The first view raises for a misaligned row, on which a kernel would end the process.
        messages = messages.view(torch.float32).view(self.dtype)
        arguments = values, messages, len(values), chunk, messages.stride(0), *rest
        launch(name, programs, values, arguments)


def launch(name: str, programs: int, like: Tensor, arguments: tuple[Any, ...]) -> None:
    """Launch a kernel of `triton_kernels` on the current stream of the device of `like`."""
    from mpitrain.compressors import triton_kernels  # imports Triton, which is optional

    kernel = getattr(triton_kernels, name)[(programs,)]
    with torch.cuda.device_of(like):
        kernel(*arguments, num_warps=1, enable_fp_fusion=False)


CheckKey = tuple[Hashable, ...]  # begins with the `Kernels`, or with the name of a sweep
checked_kernels: dict[CheckKey, bool] = {}


def supports(values: Tensor, messages: Tensor | None, residual: Residual) -> bool:
    if values.dtype not in DTYPES or values.stride() != (1,) or values.numel() > MAX_COUNT:
        return False
    for other in messages, residual:
        if other is not None and (other.device != values.device or other.stride()[-1] != 1):
            return False
    return residual is None or (residual.dtype, residual.shape) == (torch.float32, values.shape)


def is_usable(kernels: Kernels, codec: Any, values: Tensor) -> bool:
    """Return whether `codec` may use its `kernels` for these values. The first call checks them."""
    device, dtype = values.device, values.dtype

    def compare() -> None:
        _compare(codec, kernels, sample().to(device, dtype))

    return check_once((kernels, device, dtype), codec, device, compare)


def check_once(key: CheckKey, user: Any, device: torch.device, compare: Callable[[], None]) -> bool:
    """Return whether `compare` passed when `key` was first seen. A failure names their `user`."""
    if key not in checked_kernels:  # after one failure, nothing more is compiled or reported
        checked_kernels[key] = all(checked_kernels.values()) and _passes(user, device, compare)
    return checked_kernels[key]


def _passes(user: Any, device: torch.device, compare: Callable[[], None]) -> bool:
    try:
        if not config.environment().triton or find_spec("triton") is None:
            return False
        compare()
    except Exception as error:
        cause = str(error).strip().rpartition("\n")[2]
        get_logger(__name__).warning(
            f"mpitrain: {user!r} uses torch operations on {device}, because its Triton kernels "
            f"failed ({type(error).__name__}: {cause}); MPITRAIN_TRITON=0 hides this note"
        )
        return False
    return True


def sample() -> Tensor:
    """Return two chunks of 4 blocks and a short one, with denormals, ties and non-finite values.

    The values of one block differ in scale, so that it can have logarithmic levels.
    """
    generator = torch.Generator().manual_seed(0)
    blocks = torch.randn(9, BLOCK, generator=generator, dtype=torch.float32, device="cpu")
    blocks *= blocks.new_tensor([1, 1e-38, 0, 1, 40, 1e-40, 1e5, 1, 1e-6])[:, None]
    blocks[6, ::3] *= 1e-4
    blocks[4].round_().div_(2)
    blocks[4, 0], blocks[3, 5], blocks[7, 200] = 127, torch.nan, -torch.inf
    return blocks.view(-1)[:-99]


def _compare(codec: Any, kernels: Kernels, values: Tensor) -> None:
    """Raise ArithmeticError unless `kernels` give the results of the codec's torch code."""
    chunk, seeds = 4 * BLOCK, Seeds(0xFEDCBA98, 0x89ABCDEF, 5)
    messages, expected = values.new_zeros(2, 3, codec.length(chunk), dtype=torch.uint8)
    residual, its_residual = values.new_zeros(2, len(values), dtype=torch.float32)
    kernels.encode(values, messages, chunk, residual, seeds)
    rows = []
    for row, part in enumerate(values.float().split(chunk)):
        seed = seeds.seed ^ hash_word(seeds.key, seeds.stream + row)
        its_seeds = part.new_full((1,), seed, dtype=torch.int64) if kernels.stochastic else None
        error = its_residual.split(chunk)[row]
        codec.encode_rows(part[None], expected[row, None], error[None], its_seeds)
        pair = codec._decode(torch.stack([messages[row], expected[row]]), len(part)).float()
        # The integers of a non-finite block are undefined, so it may be infinite or NaN.
        expect_equal("encode", *pair.where(pair.isfinite(), torch.nan))
        rows.append(pair[0])
    expect_equal("the residual", residual + 0.0, its_residual + 0.0)  # zeros may differ in sign

    decoded = torch.ones_like(values)
    its_decoded = torch.cat(rows)
    kernels.decode(messages, decoded, chunk, ((3, 9), (1000, 1030)), 0)
    its_decoded[3:9] = its_decoded[1000:1030] = 0
    expect_equal("decode", decoded, its_decoded)
    kernels.sum(messages[:2], decoded[:chunk], 3)
    expect_equal("the sum", decoded[:chunk], divide_(rows[0] + rows[1], 3))
    if kernels.bits == 1:
        _compare_mean(codec, kernels, messages[[0, 1, 0]], values[:chunk].float() / 7)


def _compare_mean(codec: Any, kernels: Kernels, received: Tensor, residual: Tensor) -> None:
    first, second, third = codec._decode(received, len(residual))
    mean = divide_(first + second + third, 3).add_(residual, alpha=1 / 3)
    messages, error = torch.zeros_like(received[:2]), torch.empty_like(mean)
    codec.encode_rows(mean[None], messages[1:], error[None], None)
    kernels.encode_mean(received, residual, messages[0])
    expect_equal("the mean", *codec._decode(messages, len(mean)))
    expect_equal("the mean's residual", residual, error * 3)


def expect_equal(what: str, actual: Tensor, expected: Tensor) -> None:
    expected = expected.to(actual.dtype)
    equal = (actual == expected) & (actual.signbit() == expected.signbit())
    if not (equal | actual.isnan() & expected.isnan()).all():
        raise ArithmeticError(f"{what} differs from torch's")


def divide_(values: Tensor, divisor: int) -> Tensor:
    """Divide as the kernels do. Given a Python number, a GPU would multiply by its reciprocal."""
    if values.is_cpu or values.dtype != torch.float32:
        return values.div_(divisor)
    return values.div_(values.new_full((), divisor))


@cache
def _no_residual(device: torch.device) -> Tensor:
    return torch.empty(0, dtype=torch.float32, device=device)


@cache  # never freed, because a kernel on any stream may still read it
def _gap_table(gaps: Gaps, device: torch.device) -> Tensor:
    return torch.tensor([*gaps, (1 << 62, 1 << 62)], device=device)
