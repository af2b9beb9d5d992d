"""Encodes and decodes the chunks of all ranks in a few calls, whatever the number of ranks.

Each rank's chunk is one row of a message matrix. Consecutive chunks of equal length form a matrix
of values, which a `RowCodec` converts in one call. Any other codec is called once per row.
On a GPU, the kernels of `fused` take the place of these calls where they can.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors import fused, native
from mpitrain.compressors.protocol import Codec, Gaps, RankContext, Residual, seed_key, traits_of

ORDERED_ROWS = 64  # torch adds up to this many rows one by one, in the order of the kernels
_methods_of = attrgetter("length", "encode", "encode_rows", "sum", "decode_rows", "_decode")


class RowCodec(ABC):
    """Base class of the built-in codecs whose message size depends only on the element count."""

    _native: ClassVar[str]  # names the kernels mt_sum_NAME and mt_decode_NAME

    @property
    def stochastic(self) -> bool:
        """Whether it needs seeds. It then has a `seed` of its own."""
        return False

    @property
    def _native_options(self) -> tuple[int, ...]:
        return ()

    def _kernels(self) -> fused.Kernels | None:
        """Return its Triton kernels, if it has any."""
        return None

    def _keeps_methods_of(self, base: type) -> bool:
        return _methods_of(type(self)) == _methods_of(base)

    @abstractmethod
    def encode_rows(self, values: Tensor, messages: Tensor, residual: Residual, seeds: Any) -> None:
        """Encode `values` of shape (rows, count). `seeds` is int64 of shape (rows,), or None."""

    @abstractmethod
    def _decode(self, messages: Tensor, count: int) -> Tensor:
        """Return the values of shape (rows, count), computed with torch."""

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        seed = getattr(self, "seed", 0) & 0xFFFFFFFF
        if kernels := kernels_for(self, values, message, left):
            kernels.encode(values, message[None], values.numel(), left, fused.Seeds(seed))
            return
        seeds = values.new_full((1,), seed, dtype=torch.int64) if self.stochastic else None
        self.encode_rows(values[None], message[None], None if left is None else left[None], seeds)

    def decode_rows(self, messages: Tensor, values: Tensor) -> None:
        """Decode each row of `messages` into that of `values`."""
        if not native.try_rows(
            f"mt_decode_{self._native}", messages, values, *self._native_options
        ):
            values.copy_(self._decode(messages, values.shape[1]))

    def sum(self, messages: Tensor, total: Tensor) -> None:
        # Several ranks may compute this sum, so a kernel must round and order it as torch does.
        max_rows = ORDERED_ROWS if total.dtype == torch.float32 else 1
        kernels = kernels_for(self, total, messages) if 0 < len(messages) <= max_rows else None
        if kernels is not None:
            kernels.sum(messages, total)
            return
        if native.try_rows(f"mt_sum_{self._native}", messages, total, *self._native_options):
            return
        decoded = self._decode(messages, total.numel())
        if len(decoded) > ORDERED_ROWS:
            total.copy_(decoded.sum(0, dtype=torch.promote_types(total.dtype, torch.float32)))
            return
        for index, row in enumerate(decoded):
            if index == 0:
                total.copy_(row)
            else:
                total.add_(row)


class EqualChunks(NamedTuple):
    """The chunks of consecutive `ranks`, each of `length` elements, from element `start` on."""

    ranks: range
    start: int
    length: int

    def of(self, flat: Tensor) -> Tensor:
        rows = len(self.ranks)
        return flat[self.start : self.start + rows * self.length].view(rows, self.length)

    def rows(self, messages: Tensor) -> Tensor:
        return messages[self.ranks.start : self.ranks.stop]


@lru_cache(maxsize=1024)
def group_chunks(bounds: tuple[int, ...]) -> tuple[EqualChunks, ...]:
    """Group the chunks between `bounds` by length, and leave out the empty ones.

    >>> [(len(group.ranks), group.length) for group in group_chunks((0, 4, 8, 9, 9))]
    [(2, 4), (1, 1)]
    """
    groups, first = [], 0
    for length, chunks in groupby(hi - lo for lo, hi in pairwise(bounds)):
        ranks = range(first, first + len(list(chunks)))
        groups.append(EqualChunks(ranks, bounds[first], length))
        first = ranks.stop
    return tuple(group for group in groups if group.length)


class _Launch(NamedTuple):
    """The chunks of one kernel launch: elements [start, stop), for the ranks from `first_rank`."""

    first_rank: int
    start: int
    stop: int
    length: int  # of a chunk; the last may be shorter

    def of(self, flat: Tensor) -> Tensor:
        return _between(flat, self.start, self.stop)

    def rows(self, messages: Tensor) -> Tensor:
        return _between(messages, self.first_rank)


@lru_cache(maxsize=1024)
def _launches(bounds: tuple[int, ...]) -> tuple[_Launch, ...]:
    """Return one launch per group of equal chunks, or one in all if only the last is shorter."""
    groups = group_chunks(bounds)
    if len(groups) == 2:
        first, last = groups
        is_one_next_chunk = last.ranks[-1] == first.ranks.stop
        if is_one_next_chunk and last.length < first.length:
            return (_Launch(first.ranks.start, first.start, bounds[-1], first.length),)
    return tuple(
        _Launch(group.ranks.start, group.start, bounds[group.ranks.stop], group.length)
        for group in groups
    )


def _between(tensor: Tensor, start: int, stop: int | None = None) -> Tensor:
    """Return tensor[start:stop]. A view of all of it would only cost the host time."""
    is_whole = start == 0 and stop in (None, tensor.shape[0])
    return tensor if is_whole else tensor[start:stop]


def kernels_for(
    codec: Any, values: Tensor, messages: Tensor | None = None, residual: Residual = None
) -> fused.Kernels | None:
    """Return the codec's Triton kernels if they support these tensors and work on their device."""
    if values.device.type != fused.DEVICE_TYPE or not isinstance(codec, RowCodec):
        return None
    kernels = codec._kernels()
    if kernels is None or not fused.supports(values, messages, residual):
        return None
    return kernels if fused.is_usable(kernels, codec, values) else None


def longest_chunk(bounds: Sequence[int]) -> int:
    return max((group.length for group in group_chunks(tuple(bounds))), default=0)


def encode_chunks(
    codec: Any,
    values: Tensor,
    messages: Tensor,
    residual: Residual,
    ctx: RankContext,
    bounds: Sequence[int],
) -> None:
    """Encode the chunk for each rank into its row of `messages`, with its own random stream.

    It takes the first way that the codec allows: Triton kernels, one call for each group of equal
    chunks, or one call for each chunk. In all three, row r has the stream `first_stream + r`.
    """
    first_stream = ctx.size * ctx.rank
    if kernels := kernels_for(codec, values, messages, residual):
        for launch in _launches(tuple(bounds)):
            error = None if residual is None else launch.of(residual)
            seeds = _kernel_seeds(codec, ctx, first_stream + launch.first_rank)
            kernels.encode(launch.of(values), launch.rows(messages), launch.length, error, seeds)
    elif _takes_rows(codec):
        for group in group_chunks(tuple(bounds)):
            row_seeds = _row_seeds(codec, ctx, first_stream, group.ranks, values)
            error = None if residual is None else group.of(residual)
            codec.encode_rows(group.of(values), group.rows(messages), error, row_seeds)
    else:
        for rank, (lo, hi) in enumerate(pairwise(bounds)):
            error = None if residual is None else residual[lo:hi]
            seeded(codec, ctx, first_stream + rank).encode(values[lo:hi], messages[rank], error)


def _kernel_seeds(codec: Any, ctx: RankContext, first_stream: int) -> fused.Seeds:
    """Return the numbers from which a kernel computes the seeds of `_row_seeds` itself."""
    own_seed = mix_seeds(codec.seed, 0) if codec.stochastic else 0
    return fused.Seeds(own_seed, seed_key(ctx), first_stream)


def _row_seeds(codec: Any, ctx: RankContext, first_stream: int, rows: range, like: Tensor) -> Any:
    """Return the `seeds` of `RowCodec.encode_rows` for these `rows`, on the device of `like`."""
    if not codec.stochastic:
        return None
    streams: Any = first_stream + torch.arange(rows.start, rows.stop, device=like.device)
    return mix_seeds(codec.seed, ctx.seed(streams))


def average_rows(codec: Codec, messages: Tensor, mean: Tensor) -> None:
    """Decode the rows of `messages` and write their average to `mean`."""
    kernels = kernels_for(codec, mean, messages) if mean.dtype == torch.float32 else None
    if kernels is not None:
        kernels.sum(messages, mean, divisor=messages.shape[0])
        return
    codec.sum(messages if _takes_rows(codec) else messages.contiguous(), mean)
    fused.divide_(mean, len(messages))


def decode_chunks(
    codec: Any, messages: Tensor, values: Tensor, bounds: Sequence[int], gaps: Gaps = ()
) -> None:
    """Decode each row of `messages` into that rank's chunk of `values`, and zero the `gaps`."""
    if kernels := kernels_for(codec, values, messages):
        for launch in _launches(tuple(bounds)):
            chunks = launch.of(values)
            kernels.decode(launch.rows(messages), chunks, launch.length, gaps, launch.start)
        return  # the kernel has zeroed the gaps
    if _takes_rows(codec):
        for group in group_chunks(tuple(bounds)):
            codec.decode_rows(group.rows(messages), group.of(values))
    else:
        for rank, (lo, hi) in enumerate(pairwise(bounds)):
            codec.sum(messages[rank : rank + 1], values[lo:hi])
    zero_gaps(gaps, values)


def zero_gaps(gaps: Gaps, buffer: Tensor | None) -> None:
    if buffer is not None:
        for begin, end in gaps:
            buffer[begin:end] = 0


def seeded(codec: Codec, ctx: RankContext, stream: int) -> Codec:
    with_seed = traits_of(codec).with_seed
    return with_seed(ctx.seed(stream)) if with_seed else codec


def mix_seeds(own: int, seed: Any) -> Any:
    """Combine a codec's own seed with that of a stream, or with a tensor of such."""
    return (own * 0x9E3779B1 & 0xFFFFFFFF ^ seed) & 0xFFFFFFFF


def _takes_rows(codec: Codec) -> bool:
    """A subclass that overrides `encode` or `sum` expects these to be called."""
    kind = type(codec)
    return issubclass(kind, RowCodec) and (kind.encode, kind.sum) == (RowCodec.encode, RowCodec.sum)
