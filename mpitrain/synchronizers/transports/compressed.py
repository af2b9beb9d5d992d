"""The transport that sends buckets compressed.

Small tensors, flags and late gradients are passed to the dense transport. A timing probe, whose
part belongs to no bucket, changes no compressor state. Error feedback is implemented in
`compressors.error_feedback`; this module applies it to buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from mpitrain._compat import renamed_members
from mpitrain.compressors import (
    Compressor,
    ExchangeSteps,
    Int8,
    RankContext,
    ResidualBuffer,
    Segment,
)
from mpitrain.compressors.cast import is_active
from mpitrain.compressors.error_feedback import ErrorFeedback, NarrowSpans, Spans, has_feedback
from mpitrain.compressors.exchange import (
    ACCUMULATION_DTYPES,
    all_gather,
    chunk_bounds,
    dense,
    mean_compressor,
    needs_no_float32_copy,
    reduce_scatter,
    two_step_as,
)
from mpitrain.compressors.hierarchical import Hierarchy, node_split
from mpitrain.compressors.pipeline import Pipeline, Steps, run_whole
from mpitrain.compressors.protocol import traits_of
from mpitrain.compressors.rows import longest_chunk
from mpitrain.compressors.stats import Meter
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Part, Slot
from mpitrain.synchronizers.transports.bsp import BSP
from mpitrain.utils.protocols import NcclChannel, Work, wait_for_transfer

PROBE_STEP = 1 << 30  # the step number of a timing probe: after every warm-up
MAX_IMBALANCE = 1.5  # longest chunk / mean chunk; all messages are as long as the longest


class BucketState(NamedTuple):
    """What an exchange needs of its step, which may be over before the exchange runs."""

    spans: Spans | NarrowSpans | None  # None without error feedback
    segments: Sequence[Segment]
    context: RankContext
    bounds: tuple[int, ...] | None = None  # of the shards, if `spans` are those of one
    unsent: Sequence[tuple[slice, torch.Tensor]] = ()  # see `ResidualBuffer.unsent`


@renamed_members("kept=residuals turn=next_phase level=clear_rounding_errors")
class CompressedTransport:
    """A `Transport` that uses the compressor of each bucket.

    `scale()` returns the loss scale; residuals are stored unscaled. With a `hierarchy`, `start`
    compresses between nodes only, if the compressor allows it.
    """

    def __init__(
        self,
        dense: BSP,
        pipeline: Pipeline,
        context: RankContext,
        probe_compressor: Compressor | None,
        meter: Meter,
        scale: Callable[[], float] = lambda: 1.0,
        hierarchy: Hierarchy | None = None,
        residuals: ResidualBuffer | None = None,
    ) -> None:
        self.algorithm = dense.algorithm
        self.residuals = residuals or ResidualBuffer(has_feedback)
        self.side_stream = False  # whether NCCL runs each exchange of GPU tensors as a whole
        self._dense, self._pipeline, self._context = dense, pipeline, context
        self._probe_compressor, self._meter, self._scale = probe_compressor, meter, scale
        self._feedback = ErrorFeedback()
        self._chunks = ChunkGather(context)
        self._hierarchy = hierarchy
        if hierarchy is not None and not hierarchy.divided:
            self.residuals.assign_shards = hierarchy.assign_shards

    def begin(self, arena: Arena, adds: bool) -> None:
        self.residuals.begin(arena, adds)
        for kind in arena.flats if self.residuals.accumulating else ():
            if kind != "flags" and traits_of(kind[2]).needs_whole_step:
                raise UsageError(
                    f"compressor={kind[2]!r} allows one synchronized backward per step: for "
                    "gradient accumulation, run all but the last in `with optimizer.no_sync():`, "
                    "or with DDP in `with model.no_sync():`; with FSDP2, call "
                    "model.set_requires_all_reduce(is_last)"
                )

    def start(self, part: Part) -> Work:
        probe = part.bucket is None
        compressor: Any = self._probe_compressor if probe else bucket_compressor(part)
        if not is_active(compressor):
            if not probe and part.bucket.slots:
                self._meter.send(part.span.nbytes - part.flag_bytes, 2)
            return self._dense.start(part)
        if part.work is not None:
            wait_for_transfer(part.work)
        if probe:
            return self._pipeline.begin(self._probe(compressor, part), part.what, metered=False)
        return self._launch(compressor, part, part.span)

    def start_on(self, part: Part, values: torch.Tensor) -> Work:
        compressor: Any = bucket_compressor(part)
        if is_active(compressor):
            return self._launch(compressor, part, values)
        self._meter.send(values.nbytes - part.flag_bytes, 2)
        return self._dense.start_on(part, values)

    def start_wrapped(self, part: Part, wrap: Callable[[Steps], Steps]) -> Work:
        """Launch wrap(exchange), where `exchange` yields the requests that average `part`."""
        compressor = bucket_compressor(part)
        if compressor is None:
            return self._pipeline.begin(wrap(dense(part.span, None)), part.what)
        steps = self._reduce(compressor, part.span, self._state(compressor, part), self._hierarchy)
        return self._pipeline.begin(wrap(steps), part.what)

    def average_once(self, compressor: Compressor, values: torch.Tensor) -> None:
        """Average flat `values` without any state, beside the rounds. Collective and blocking."""
        state = BucketState(None, [Segment(0, values.numel())], self._context)
        steps = self._exchange(compressor, values, state, self._hierarchy)
        self._pipeline.begin(steps, "mean of the replicas", metered=False).wait(block=True)

    def scatter(self, part: Part) -> Work:
        if part.bucket is None:
            if self._probe_compressor is None:
                return self._dense.scatter(part)
            return self._probe_half(reduce_scatter, self._probe_compressor, part)
        compressor = chunk_compressor(part)
        if compressor is None:
            self._meter.send(part.span.nbytes, 1)
            return self._dense.scatter(part)
        if part.work is not None:
            wait_for_transfer(part.work)
        exchange = partial(reduce_scatter, bounds=part.bounds)
        steps = self._reduce(compressor, part.span, self._state(compressor, part), None, exchange)
        return self._pipeline.begin(steps, part.what)

    def hold(self, parts: Sequence[Part]) -> None:
        self._chunks.hold(parts)

    def gather(self, part: Part) -> Work:
        if part.bucket is None:
            if self._probe_compressor is None:
                return self._dense.gather(part)
            return self._probe_half(all_gather, mean_compressor(self._probe_compressor), part)
        compressor = chunk_compressor(part)
        if compressor is None:
            self._meter.send(part.span.nbytes, 1)
            return self._dense.gather(part)
        # Gradients get at least 8 bits, because this half has no error feedback for them.
        lossy = compressor.feedback and part not in self._chunks.previous
        codec: Any = Int8() if lossy else mean_compressor(compressor)
        steps = self._chunks.gather(codec, part, self._context_of(part))
        return self._pipeline.begin(steps, part.what)

    def next_phase(self) -> None:
        """Launch the next phase of the multi-phase exchanges in flight. Collective."""
        self._pipeline.next_phase()

    def continue_in_background(self) -> None:
        """See `Pipeline.continue_in_background`. Collective."""
        self._pipeline.continue_in_background()

    def clear_rounding_errors(self) -> None:
        """Forget the rounding errors of gathered parameters, which a checkpoint does not hold."""
        self._chunks.errors.clear()

    def _context_of(self, part: Part) -> RankContext:
        step, offset = self.residuals.steps, part.span.storage_offset() + part.shift
        return self._context._replace(turn=step, place=offset, scale=self._scale())

    def _probe(self, compressor: Compressor, part: Part) -> Steps:
        count = part.span.numel()
        context = self._context._replace(turn=PROBE_STEP)
        rows = max(n for n in range(1, int(count**0.5) + 1) if count % n == 0)
        state = BucketState(None, [Segment(0, count, rows)], context)
        return self._exchange(compressor, part.span, state, self._hierarchy)

    def _probe_half(
        self, exchange: Callable[..., ExchangeSteps], compressor: Compressor, part: Part
    ) -> Work:
        bounds = chunk_bounds(part.span.numel(), self._context.size, compressor.unit)
        steps = exchange(compressor, part.span, None, [], self._context, bounds)
        return self._pipeline.begin(steps, part.what, metered=False)

    def _launch(self, compressor: Compressor, part: Part, span: torch.Tensor) -> Work:
        state, hierarchy = self._state(compressor, part), self._hierarchy
        if not (self.side_stream and span.is_cuda):
            return self._pipeline.begin(self._reduce(compressor, span, state, hierarchy), part.what)
        channel: NcclChannel = self._dense.lane
        steps = self._reduce(compressor, span, state, hierarchy and hierarchy.direct)
        inference = torch.is_inference_mode_enabled()
        exchange = partial(run_whole, steps, channel.direct, self._meter, part.what, inference)
        tensors = [span, *(state.spans.tensors if state.spans else ())]
        if hierarchy and hierarchy.divided:  # the ranks compare the first's length; shards differ
            tensors.insert(0, span[:0])
        return channel.enqueue(exchange, tensors, part.what)

    def _state(self, compressor: Compressor, part: Part) -> BucketState:
        notes, held = self.residuals.state.for_param, self.residuals.unsent
        segments = [
            Segment(lo, hi, _rows(slot.view), notes(slot.index), slot.used)
            for slot, lo, hi in _slots(part)
        ]
        kind = part.bucket.kind
        spans = self.residuals.take_spans(kind, part.span) if compressor.feedback else None
        shard = spans and self.residuals.shards.get((kind, part.span.storage_offset()))
        used = ((slot.index, slice(lo, hi)) for slot, lo, hi in _slots(part) if slot.used)
        unsent = [(where, held.pop(i)) for i, where in used if i in held] if held else []
        return BucketState(spans, segments, self._context_of(part), shard and shard[0], unsent)

    def _reduce(
        self,
        compressor: Compressor,
        span: torch.Tensor,
        state: BucketState,
        hierarchy: Hierarchy | None,
        talk: Callable[..., ExchangeSteps] | None = None,
    ) -> Steps:
        """Replace `span` by the mean of the ranks' compressed values."""
        dtype = ACCUMULATION_DTYPES.get(span.dtype, span.dtype)
        is_flat = talk is None and hierarchy is None
        if dtype != span.dtype and is_flat and needs_no_float32_copy(compressor, span):
            values, talk = span, partial(two_step_as, dtype)
        else:
            values = span if dtype == span.dtype else span.to(dtype)
        if prepare := traits_of(compressor).prepare:
            prepare(values, state.segments, state.context)
        yield from self._exchange(compressor, values, state, hierarchy, talk)
        if values is not span:
            span.copy_(values)

    def _exchange(
        self,
        compressor: Compressor,
        values: torch.Tensor,
        state: BucketState,
        hierarchy: Hierarchy | None,
        talk: Callable[..., ExchangeSteps] | None = None,
    ) -> Steps:
        """Return the exchange of `values`. `talk` replaces the compressor's own in a flat one."""
        spans, segments, context, _, unsent = state
        for where, residual in unsent:
            values[where].add_(residual.to(values.device, non_blocking=True), alpha=context.scale)
        if hierarchy is not None and node_split(compressor):
            return hierarchy.exchange(compressor, values, *state[:4], self._feedback)
        talk = talk or compressor.talk
        if spans is None:
            return talk(compressor, values, None, segments, context)
        return self._feedback.run(talk, compressor, values, spans, segments, context)


class ChunkGather:
    """The compressed all-gather of schedule="dear".

    The owner of a chunk also takes the decoded values, so that all ranks agree. Parameters are sent
    as deltas, and the owner adds the rounding error to the next delta, so errors do not accumulate:

        owner    1.00 --> 1.13 --> 1.26     the optimizer's result plus the last error
        all      1.0      1.1      1.3      quantized in steps of 0.1
    """

    def __init__(self, context: RankContext) -> None:
        self.errors: dict[Part, torch.Tensor] = {}  # of this rank's chunk
        self.previous: dict[Part, torch.Tensor] = {}  # this rank's chunk before the update
        self._rank = context.rank

    def hold(self, parts: Sequence[Part]) -> None:
        self.previous = {p: p.span[self._own(p)].clone() for p in parts if chunk_compressor(p)}
        self.errors = {part: error for part, error in self.errors.items() if part in self.previous}

    def gather(self, compressor: Compressor, part: Part, context: RankContext) -> ExchangeSteps:
        span = part.span
        previous = self.previous.pop(part, None)
        own = self._own(part)
        dtype = ACCUMULATION_DTYPES.get(span.dtype, span.dtype)
        if previous is None:  # gradients
            values = span.to(dtype)
            yield from all_gather(compressor, values, None, [], context, part.bounds)
            if values is not span:
                span.copy_(values)
            return
        exact = span[own].to(dtype, copy=True)
        if part in self.errors:
            exact.add_(self.errors[part])
        delta = torch.empty_like(span, dtype=dtype)
        torch.sub(exact, previous, out=delta[own])
        yield from all_gather(compressor, delta, None, [], context, part.bounds)
        with torch.no_grad():
            span[own] = previous
            span.copy_(delta.add_(span))
            self.errors[part] = exact.sub_(span[own])

    def _own(self, part: Part) -> slice:
        return slice(part.bounds[self._rank], part.bounds[self._rank + 1])


def bucket_compressor(part: Part) -> Compressor | None:
    return part.bucket.kind and part.bucket.kind[2]


def chunk_compressor(part: Part) -> Compressor | None:
    """Return the compressor for reduce-scatter and all-gather; None if chunks are too uneven."""
    longest = longest_chunk(part.bounds)
    balanced = longest * (len(part.bounds) - 1) <= MAX_IMBALANCE * part.span.numel()
    return bucket_compressor(part) if balanced else None


def tensor_bounds(part: Part) -> list[tuple[int, int]]:
    """Return where each tensor of `part` begins and ends in its span."""
    return [(lo, hi) for _, lo, hi in _slots(part)]


def _slots(part: Part) -> Iterator[tuple[Slot, int, int]]:
    count = part.span.numel()
    first = part.span.storage_offset()
    for slot in part.bucket.slots:
        lo = slot.view.storage_offset() - first
        hi = min(lo + slot.view.numel(), count)
        if max(lo, 0) < hi:
            yield slot, max(lo, 0), hi


def _rows(view: torch.Tensor) -> int:
    """Return the rows of `view` as a matrix: the size of its outermost dimension in memory."""
    return max(zip(view.stride(), view.shape, strict=True))[1] if view.dim() > 1 else 1
