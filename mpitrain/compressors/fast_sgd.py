"""Sends the largest elements of each tensor with low-bit values and Elias-Fano indices.

A message has room for k entries, in index order. Its bits are numbered from the lowest of each
little-endian word:

    levels    2 ** (bits - 1) float32 magnitudes
    fields    for each entry: the `low` lowest bits of its index, its level, its sign
    bitmap    entry i sets bit i + (index >> low), which gives the rest of its index

Zeros are left out, so the bitmap may have fewer than k ones. native/sparse.c has the same format.
"""

from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import gathered
from mpitrain.compressors.protocol import Residual
from mpitrain.compressors.top_k import (
    Sparsifier,
    check_indexable,
    check_share,
    select,
    sum_sparse,
    write_residual,
)
from mpitrain.errors import UsageError

MAX_BITS, MAX_PER_BLOCK = 8, 64  # as in native/sparse.c
MAX_LOW = 32 - MAX_BITS  # so that a field touches at most two 32-bit words
WORD = 0xFFFFFFFF


class MessageSizes(NamedTuple):
    """The sizes in the message for one tensor."""

    entries: int
    low: int  # bits of an index that are in its field
    bits: int  # of a value
    bitmap: int  # its length in bits

    @property
    def width(self) -> int:
        return self.low + self.bits

    @property
    def levels(self) -> int:
        return 1 << self.bits - 1

    @property
    def nbytes(self) -> int:
        return -(-(32 * self.levels + self.entries * self.width + self.bitmap) // 64) * 8


@dataclass(frozen=True)
class FastSGD(Sparsifier):
    """Send the largest gradients of each tensor in few bits, with error feedback.

    An index takes at most 2 + log2(1 / share) bits instead of 32, so the default messages are a
    fifth as long as those of `TopK`, for the same elements. A value is sent as its sign and one of
    2 ** (bits - 1) logarithmically spaced intervals, and decodes to the mean in that interval.

    Source: FastSGD (arXiv 2112.04291). The paper filters by a threshold and delta-encodes the
    indices, so its messages vary in length. This takes a fixed share and the Elias-Fano code, so
    that one all-gather suffices. The means are from SparseLoCo (arXiv 2508.15706).

    Args:
        share: Fraction of the elements to send.
        bits: Bits per value, from 1 to 8. Each tensor also sends 2 ** (bits + 1) bytes of means.
        per_block: Select this many, at most 64, from each block of `round(per_block / share)`
            consecutive elements. None selects from the whole tensor.

    Raises:
        UsageError: If an option is invalid.

    Example:
        >>> compressor = FastSGD(0.05, bits=2)  # for DistributedOptimizer(..., compressor=...)
    """

    share: float = 0.01
    bits: int = 4
    per_block: int | None = None
    talk = staticmethod(gathered)

    def __post_init__(self) -> None:
        check_options(self, self.share, self.bits, self.per_block)

    def layout(self, count: int) -> MessageSizes:
        if self.per_block:
            entries = max(1, -(-count * self.per_block // round(self.per_block / self.share)))
        else:
            entries = max(1, ceil(self.share * count))
        low = min(max(1, count // entries).bit_length() - 1, MAX_LOW)  # gives the shortest code
        return MessageSizes(entries, low, self.bits, entries + (count - 1 >> low))

    def length(self, count: int) -> int:
        return self.layout(count).nbytes

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        layout = self.layout(values.numel())
        largest = values.new_empty(layout.entries, dtype=torch.float32)
        indices = torch.empty_like(largest, dtype=torch.int32)
        if library := native.library_for(values):
            self._select(values, largest, indices, left)
            pointers = map(native.address, (largest, indices, left, message))
            library.mt_pack_sparse(*pointers, layout.nbytes, layout.entries, layout.low, self.bits)
            return
        self._select(values, largest, indices, None)
        write_residual(left, values, *pack(largest, indices, message, layout))

    def sum(self, messages: Tensor, total: Tensor) -> None:
        layout = self.layout(total.numel())
        if not native.try_rows("mt_sum_sparse", messages, total, *layout):
            values, indices = unpack(messages, layout)
            sum_sparse(torch.cat([values.view(torch.int32), indices], 1).view(torch.uint8), total)

    def _select(self, values: Tensor, largest: Tensor, indices: Tensor, rest: Residual) -> None:
        """Fill `largest` and `indices`. `rest` gets at least the values that are not selected."""
        if not self.per_block:
            select(values, largest, indices, rest)
            return
        block = min(round(self.per_block / self.share), values.numel())
        select_blocks(values, largest, indices, block, min(self.per_block, block))
        if rest is not None:
            rest.copy_(values)


def select_blocks(
    values: Tensor, largest: Tensor, indices: Tensor, block: int, per_block: int
) -> None:
    """Do what `select` does in each block. The last block gets the entries that remain."""
    check_indexable(values)
    count, entries = values.numel(), largest.numel()
    if library := native.library_for(values):
        outputs = largest.data_ptr(), indices.data_ptr()
        library.mt_select_blocks(values.data_ptr(), count, block, per_block, entries, *outputs)
        return
    keys = values.float().abs().view(torch.int32).long().bitwise_left_shift_(32)
    keys.sub_(torch.arange(count, device=values.device))  # so that ties go to the lower index
    keys = torch.nn.functional.pad(keys, (0, -count % block), value=-WORD).view(-1, block)
    chosen = (-keys.topk(per_block).values.flatten()[:entries] & WORD).sort().values
    indices.copy_(chosen)
    largest.copy_(values[chosen])


def quantize(values: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return `count` float32 levels, and the number of the level of each of the float32 `values`.

    The intervals divide the bit patterns of the magnitudes evenly. Those grow like the logarithm,
    but are exact on every device. Zeros count for no level.
    """
    magnitudes, nonzero = values.abs(), values != 0
    patterns = magnitudes.view(torch.int32).long()
    highest = patterns.max()
    lowest = torch.where(nonzero, patterns, highest).min()
    chosen = (patterns - lowest).clamp_(min=0) * count // (highest - lowest + 1)
    sums = values.new_zeros(2, count, dtype=torch.float64)
    sums.index_add_(1, chosen, torch.stack([magnitudes.double(), nonzero.double()]))
    return (sums[0] / sums[1].clamp(min=1)).float(), chosen


def pack(
    values: Tensor, indices: Tensor, message: Tensor, layout: MessageSizes
) -> tuple[Tensor, Tensor]:
    """Encode float32 `values` at ascending `indices`. Return indices and the values as decoded."""
    order = (values == 0).to(torch.uint8).argsort(stable=True)  # zeros go last
    values, indices = values[order], indices[order].long()
    levels, chosen = quantize(values, layout.levels)
    present = (values != 0).long()
    negative = values.signbit()
    codes = chosen + negative * layout.levels
    fields = (indices & (1 << layout.low) - 1 | codes << layout.low) * present
    entry = torch.arange(layout.entries, device=values.device)
    ones = layout.entries * layout.width + entry + (indices >> layout.low)
    header = 4 * layout.levels
    message[:header].view(torch.float32).copy_(levels)
    words = message[header : layout.nbytes].view(torch.int32)
    _write_bits(words, torch.cat([fields, present]), torch.cat([entry * layout.width, ones]))
    return indices, torch.where(values != 0, torch.cat([levels, -levels])[codes], 0)


def unpack(messages: Tensor, layout: MessageSizes) -> tuple[Tensor, Tensor]:
    """Return float32 values and int32 indices, (rows, entries). An absent entry is 0 at index 0."""
    header, device = 4 * layout.levels, messages.device
    levels, payload = messages[:, :header].view(torch.float32), messages[:, header : layout.nbytes]
    entry = torch.arange(layout.entries, device=device)
    fields = _read_bits(payload.view(torch.int32), entry * layout.width) & (1 << layout.width) - 1
    first_byte, first_bit = divmod(layout.entries * layout.width, 8)
    shifts = torch.arange(8, dtype=torch.uint8, device=device)
    bitmap = (payload[:, first_byte:, None] >> shifts & 1).flatten(1)[:, first_bit:]
    counts = bitmap.cumsum(1, dtype=torch.int32)
    ones = torch.searchsorted(counts, (entry + 1).int().repeat(len(messages), 1))
    present = ones < layout.bitmap
    indices = ones - entry << layout.low | fields & (1 << layout.low) - 1
    values = torch.cat([levels, -levels], 1).gather(1, fields >> layout.low)
    return torch.where(present, values, 0), (indices * present).int()


def _write_bits(words: Tensor, numbers: Tensor, offsets: Tensor) -> None:
    """Fill int32 `words` with `numbers` of up to 32 bits at bit `offsets`, without overlap."""
    wide = numbers.new_zeros(len(words)).index_add_(0, offsets >> 5, numbers << (offsets & 31))
    wide[1:] |= wide[:-1] >> 32
    words.copy_(wide)  # keeps the low halves


def _read_bits(words: Tensor, offsets: Tensor) -> Tensor:
    """Return at least 32 bits from each of the bit `offsets` in each row of int32 `words`."""
    first = offsets >> 5
    second = (first + 1).clamp_(max=words.shape[1] - 1)
    return (words[:, first].long() & WORD | words[:, second].long() << 32) >> (offsets & 31)


def check_options(owner: object, share: object, bits: object, per_block: object) -> None:
    check_share(owner, share)
    name = type(owner).__name__
    if type(bits) is not int or not 1 <= bits <= MAX_BITS:
        raise UsageError(f"{name}(bits={bits!r}): give the bits per value, from 1 to {MAX_BITS}")
    if per_block is not None and not (type(per_block) is int and 1 <= per_block <= MAX_PER_BLOCK):
        raise UsageError(
            f"{name}(per_block={per_block!r}): give a number from 1 to {MAX_PER_BLOCK}, "
            "or None to select from whole tensors"
        )
