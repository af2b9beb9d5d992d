"""Averages compressed messages over the ranks, for codecs that an all-reduce cannot sum.

An exchange is a generator that yields a `Request` for each collective and performs no I/O itself.
`pipeline` runs it on real ranks. Messages are added in rank order, so results are bitwise equal on
all ranks. For n values of b encoded bytes each on p ranks, each rank sends:

    two_step    2 (p-1)/p n b bytes    all-to-all of chunks, float32 sum, all-gather of the averages
    gathered    (p-1) n b bytes        all-gather of whole messages, which every rank sums

In `two_step`, rank r owns chunk r of the values:

    reduce_scatter    encode all chunks, all-to-all, decode and average the own chunk
    all_gather        encode that average, all-gather, decode all chunks into `values`

Where the messages would be longer than dense values, an all-reduce sends these instead; in
`two_step`, only if the result need not be `reproducible`.
"""

from collections.abc import Callable, Generator, Sequence
from functools import lru_cache

import torch
from torch import Tensor

from mpitrain.compressors.protocol import (
    Codec,
    Compressor,
    ExchangeSteps,
    Gaps,
    RankContext,
    Request,
    Residual,
    Segments,
    traits_of,
)
from mpitrain.compressors.rows import (
    average_rows,
    decode_chunks,
    encode_chunks,
    kernels_for,
    longest_chunk,
    seeded,
    zero_gaps,
)

ACCUMULATION_DTYPES = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
ROW_ALIGNMENT = 16  # bytes; NCCL copies rows that are not aligned to it byte by byte


def two_step(
    codec: Compressor, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
) -> ExchangeSteps:
    """Average `values` with a compressed reduce-scatter and a compressed all-gather.

    `codec` encodes them; `residual`, `segments` and `ctx` are those of the compressor's exchange.
    Source: Megatron-LM (32-bit reduction of 16-bit messages); torchft (quantized collectives).
    """
    return two_step_as(values.dtype, codec, values, residual, segments, ctx)


def two_step_as(
    dtype: torch.dtype,
    codec: Compressor,
    values: Tensor,
    residual: Residual,
    segments: Segments,
    ctx: RankContext,
) -> ExchangeSteps:
    """Run `two_step` as on a copy of `values` in `dtype`. The codecs must take both dtypes."""
    bounds = cached_bounds(values.numel(), ctx.size, codec.unit)
    mean_codec = mean_compressor(codec)
    chunk_length = bounds[1]  # the first is the longest, and all messages are padded to it
    encoded_nbytes = ctx.size * (codec.length(chunk_length) + mean_codec.length(chunk_length))
    dense_nbytes = 2 * dtype.itemsize * values.numel()
    if encoded_nbytes > dense_nbytes and not ctx.reproducible:
        mean = _buffer(values, dtype)
        yield from _rounded_all_reduce(codec, values, residual, segments, ctx, mean)
        return
    mean = _buffer(values[bounds[ctx.rank] : bounds[ctx.rank + 1]], dtype)
    yield from reduce_scatter(codec, values, residual, segments, ctx, bounds, mean)
    yield from all_gather(mean_codec, values, residual, segments, ctx, bounds, mean)


def needs_no_float32_copy(compressor: Compressor, values: Tensor) -> bool:
    """Return whether Triton kernels are all that reads and writes `values` in their exchange."""
    if compressor.talk is not two_step or compressor.feedback or traits_of(compressor).prepare:
        return False
    return all(kernels_for(codec, values) for codec in (compressor, mean_compressor(compressor)))


def _buffer(values: Tensor, dtype: torch.dtype) -> Tensor:
    return values if values.dtype == dtype else torch.empty_like(values, dtype=dtype)


def _rounded_all_reduce(
    codec: Compressor,
    values: Tensor,
    residual: Residual,
    segments: Segments,
    ctx: RankContext,
    mean: Tensor,
) -> ExchangeSteps:
    """Round as `two_step` does, but send dense values: padded chunks would be longer.

    The rounding stays because it can be the method itself, as in a majority vote. The result
    differs from that of `two_step` only by the order of summation and the random streams.
    """
    _round(seeded(codec, ctx, ctx.size * ctx.rank), values, residual, mean, ())
    yield Request("all_reduce", mean)
    gaps = _find_gaps(segments, values) if segments else ()
    error = None if residual is None else torch.empty_like(values)
    _round(seeded(mean_compressor(codec), ctx, -1), mean, error, values, gaps)
    if residual is not None and error is not None:
        residual.add_(error)
    zero_gaps(gaps, residual)


def _round(codec: Codec, values: Tensor, residual: Residual, out: Tensor, gaps: Gaps) -> None:
    message = values.new_empty(1, codec.length(values.numel()), dtype=torch.uint8)
    codec.encode(values, message[0], residual)
    decode_chunks(codec, message, out, (0, out.numel()), gaps)


def reduce_scatter(
    codec: Codec,
    values: Tensor,
    residual: Residual,
    segments: Segments,
    ctx: RankContext,
    bounds: Sequence[int],
    mean: Tensor | None = None,
) -> ExchangeSteps:
    """Average this rank's chunk of `values`, which is split at `bounds`, in place or to `mean`."""
    received = yield from send_to_owners(codec, values, residual, ctx, bounds)
    if mean is None:
        mean = values[bounds[ctx.rank] : bounds[ctx.rank + 1]]
    average_rows(codec, received, mean)


def send_to_owners(
    codec: Codec, values: Tensor, residual: Residual, ctx: RankContext, bounds: Sequence[int]
) -> Generator[Request, Tensor, Tensor]:
    """Send each chunk to its owner. Return the messages for this rank's chunk, one row per rank."""
    nbytes = codec.length(longest_chunk(bounds))
    sent = _empty_messages(values, ctx, nbytes)
    encode_chunks(codec, values, _unpadded(sent, nbytes), residual, ctx, bounds)
    received = yield Request("all_to_all", sent)
    return _unpadded(received.view_as(sent), nbytes)


def all_gather(
    codec: Codec,
    values: Tensor,
    residual: Residual,
    segments: Segments,
    ctx: RankContext,
    bounds: Sequence[int],
    mean: Tensor | None = None,
) -> ExchangeSteps:
    """Send each rank's chunk, or its `mean`, to all ranks. The sender, too, keeps decoded values.

    The sender adds the error of all ranks to its residual, so that nothing is lost in total.
    If `segments` are given, the padding between them is set to zero.
    """
    own = slice(bounds[ctx.rank], bounds[ctx.rank + 1])
    mean = values[own] if mean is None else mean

    def encode(message: Tensor) -> None:
        error = None if residual is None else torch.empty_like(mean)
        seeded(codec, ctx, -1 - ctx.rank).encode(mean, message, error)
        if residual is not None and error is not None:
            residual[own].add_(error, alpha=ctx.size)

    return send_from_owners(codec, encode, values, residual, segments, ctx, bounds)


def send_from_owners(
    codec: Codec,
    encode: Callable[[Tensor], None],
    values: Tensor,
    residual: Residual,
    segments: Segments,
    ctx: RankContext,
    bounds: Sequence[int],
) -> ExchangeSteps:
    """Replace `values` by all owners' chunks. `encode(message)` writes that of this rank."""
    nbytes = codec.length(longest_chunk(bounds))
    messages = _empty_messages(values, ctx, nbytes)
    encode(_unpadded(messages, nbytes)[ctx.rank])
    messages = (yield Request("all_gather", messages)).view_as(messages)
    gaps = _find_gaps(segments, values) if segments else ()
    decode_chunks(codec, _unpadded(messages, nbytes), values, bounds, gaps)
    zero_gaps(gaps, residual)


def gathered(
    codec: Codec, values: Tensor, residual: Residual, segments: Segments, ctx: RankContext
) -> ExchangeSteps:
    """Encode each segment separately, and average `values` with one all-gather."""
    lengths = [codec.length(segment.end - segment.begin) for segment in segments]
    nbytes = sum(lengths)
    if nbytes >= break_even_bytes(values, segments, ctx.size):
        yield from dense(values, residual)
        return
    messages = _empty_messages(values, ctx, nbytes)
    zero_outside(segments, values, residual)
    spans = [slice(segment.begin, segment.end) for segment in segments]
    for message, span in zip(messages[ctx.rank, :nbytes].split(lengths), spans, strict=True):
        codec.encode(values[span], message, None if residual is None else residual[span])
    messages = (yield Request("all_gather", messages)).view_as(messages)[:, :nbytes]
    if len(segments) == 1:  # a user's codec may rely on whole messages being contiguous
        messages = messages.contiguous()
    for columns, span in zip(messages.split(lengths, dim=1), spans, strict=True):
        codec.sum(columns, values[span])
    values.div_(ctx.size)


def dense(values: Tensor, residual: Residual) -> ExchangeSteps:
    """Average `values` without compression."""
    yield Request("all_reduce", values)
    if residual is not None:
        residual.zero_()


def mean_compressor(compressor: Compressor) -> Compressor:
    """Return the compressor for the averages in the second half of `two_step`."""
    return traits_of(compressor).mean_compressor or compressor


def break_even_bytes(values: Tensor, segments: Segments, size: int) -> int:
    """Return the message size at which an all-gather sends as much as a dense all-reduce."""
    return 2 * values.element_size() * sum(s.end - s.begin for s in segments) // size


def chunk_bounds(count: int, size: int, unit: int) -> list[int]:
    """Split `count` elements into `size` chunks at multiples of `unit`.

    >>> chunk_bounds(1000, 3, 256)
    [0, 512, 1000, 1000]
    """
    chunk = -(-count // (size * unit)) * unit
    return [min(rank * chunk, count) for rank in range(size + 1)]


def zero_outside(segments: Segments, *buffers: Tensor | None) -> None:
    """Zero the elements that are in none of the `segments`, such as padding."""
    for buffer in buffers:
        if buffer is not None:
            zero_gaps(_find_gaps(segments, buffer), buffer)


def _find_gaps(segments: Segments, values: Tensor) -> Gaps:
    ends = 0, *(segment.end for segment in segments)
    begins = *(segment.begin for segment in segments), values.numel()
    return tuple((end, begin) for end, begin in zip(ends, begins, strict=True) if begin > end)


@lru_cache(maxsize=1024)
def cached_bounds(count: int, size: int, unit: int) -> tuple[int, ...]:
    return tuple(chunk_bounds(count, size, unit))


def aligned(nbytes: int) -> int:
    return nbytes + -nbytes % ROW_ALIGNMENT


def _empty_messages(values: Tensor, ctx: RankContext, nbytes: int) -> Tensor:
    return torch.empty(ctx.size, aligned(nbytes), dtype=torch.uint8, device=values.device)


def _unpadded(messages: Tensor, nbytes: int) -> Tensor:
    return messages if nbytes % ROW_ALIGNMENT == 0 else messages[:, :nbytes]
