"""Applies error feedback, and stores its residuals and other compressor state between steps.

Error feedback adds what a compressor did not send (the residual) to the next step's gradients.
`CompressedTransport._reduce` in `transports.compressed` applies it to each bucket.

A backward pass encodes its gradients before it is known whether the step will happen: GradScaler
may skip it, or the program may clear the gradients. Writes are therefore pending until `commit`.
A further pass of the same step continues from the pending values, and `discard` drops them.
Methods do not communicate unless they say so.
"""

from collections import ChainMap, deque
from collections.abc import Callable, Collection, Iterable, Iterator, MutableMapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from mpitrain.compressors.exchange import ACCUMULATION_DTYPES
from mpitrain.compressors.int8_blocks import Int8Blocks
from mpitrain.compressors.protocol import (
    Compressor,
    ExchangeSteps,
    RankContext,
    Residual,
    Segment,
    traits_of,
)
from mpitrain.compressors.sign_bits import Int1, talk_with_residual
from mpitrain.compressors.sweeps import sweep
from mpitrain.errors import ResultWarning
from mpitrain.utils import flatten
from mpitrain.utils.gpu_streams import HostCopy
from mpitrain.utils.user_code import warn

STEPS_KEY = ":turn"  # stored key of the step count; the colon sets it off from parameter names
EARLY_CHECK_STEPS, CHECK_STEPS = 8, 64  # check the residual every 8 steps until 64, then every 64
WARN_SCORE = 6  # consecutive checks in which the residual is the whole input
WARN_GROWTH = 10  # of a residual, while it exceeds the input in every check
WARN_RESETS = 20  # of in-place residuals; more than a GradScaler's first steps overflow
RARE_RESET_STEPS = 100  # resets that are further apart, as a GradScaler's later ones, do no harm
Kind = Any  # names a flat gradient buffer: (dtype, device, compressor or None), or "flags"
Key = tuple[int, str]  # parameter index, name of the state
Shard = tuple[Any, tuple[int, ...], int]  # a bucket, the bounds of its shards, this rank's number


class GradientLayout(Protocol):
    """The flat gradient buffers and each parameter's slot in them, as in `gradients.arena`."""

    flats: dict[Kind, Tensor]
    kinds: list[Kind]  # of each slot
    slots: list[Any]  # each has the parameter's `index` and a `view` of its flat buffer


class ParamState(NamedTuple):
    """What `ResidualBuffer.restore` needs to roll one parameter back."""

    residual: Tensor | None  # None leaves it as it is
    state: dict[Key, Tensor]  # of its compressor
    loaded: Tensor | None  # its residual outside this rank's shard


class HeldShard(NamedTuple):
    """This rank's shard of a bucket's residual."""

    bounds: tuple[int, ...]  # of the shards of all ranks of the node, within the bucket
    place: slice  # in the flat residual


class HeldPiece(NamedTuple):
    """The part of a parameter's residual that lies in this rank's shard. It may be empty."""

    slot: Any
    start: int  # within the parameter, in the order of its memory
    place: slice  # in the flat residual


class Spans(NamedTuple):
    """The residuals of the values in one exchange. Both may be the same memory."""

    previous: Tensor
    residual: Tensor  # receives the next one
    decay: float = 1.0  # by which `previous` is still to be multiplied

    @property
    def tensors(self) -> list[Tensor]:
        return [self.previous, self.residual]


class NarrowSpans(NamedTuple):
    """The residuals of the values in one exchange, in 8 bits. They are overwritten."""

    blocks: Sequence[Int8Blocks]  # of each segment

    @property
    def tensors(self) -> list[Tensor]:
        return [tensor for blocks in self.blocks for tensor in blocks]


class FeedbackExchange(NamedTuple):
    """What remains of an exchange after `ErrorFeedback.add_residual`."""

    talk: Callable[..., ExchangeSteps]  # takes the place of the compressor's, with its arguments
    residual: Residual  # the argument of `talk` that receives what is not sent
    keep_residual: Callable[[], None]  # to be called when `talk` has ended


def needs_residual_memory(compressor: Compressor) -> bool:
    """Say whether an exchange with `NarrowSpans` holds a float copy of them until it ends."""
    return compressor.feedback and type(compressor) is not Int1


class ErrorFeedback:
    """Wraps an exchange: adds the previous residual to its input, and stores the new residual."""

    def __init__(self) -> None:
        self._streaks: dict[Compressor, tuple[int, float]] = {}  # checks, and the first residual
        self._warned = False
        self._unread: deque[tuple[int, Compressor, HostCopy]] = deque()  # step, and its two norms

    def run(
        self,
        exchange: Callable[..., ExchangeSteps],
        compressor: Compressor,
        values: Tensor,
        spans: Spans | NarrowSpans,
        segments: Sequence[Segment],
        context: RankContext,
    ) -> ExchangeSteps:
        """Add the residual, run `exchange` and keep the new residual, as one generator."""
        feedback = self.add_residual(exchange, compressor, values, spans, segments, context)
        yield from feedback.talk(compressor, values, feedback.residual, segments, context)
        feedback.keep_residual()

    def add_residual(
        self,
        talk: Callable[..., ExchangeSteps],
        compressor: Compressor,
        values: Tensor,
        spans: Spans | NarrowSpans | None,
        segments: Sequence[Segment],
        context: RankContext,
    ) -> FeedbackExchange:
        """Add the previous residual to `values`, and return the rest of their exchange by `talk`.

        `spans` comes from `ResidualBuffer.take_spans`, and is None without error feedback.
        Residuals are stored without the loss scale, which `values` have.

        An unused segment sends zeros, and its residual waits for a later step: the optimizer may
        skip that parameter, which would lose the residual.
        """
        if spans is None:
            return FeedbackExchange(talk, None, _keep_nothing)
        if isinstance(spans, NarrowSpans):
            return self._add_narrow_residual(talk, compressor, values, spans, segments, context)
        return self._add_float_residual(talk, compressor, values, spans, segments, context)

    def _add_float_residual(
        self,
        talk: Callable[..., ExchangeSteps],
        compressor: Compressor,
        values: Tensor,
        spans: Spans,
        segments: Sequence[Segment],
        context: RankContext,
    ) -> FeedbackExchange:
        previous, residual, decay = spans
        scale = context.scale
        unused = [slice(segment.begin, segment.end) for segment in segments if not segment.used]
        postponed = [(where, previous[where] * decay) for where in unused]

        can_fuse = previous is residual and not unused and talk == compressor.talk
        fused_talk = talk_with_residual(compressor, values, decay, scale) if can_fuse else None
        if fused_talk is not None:  # it adds the residual as it encodes
            talk = fused_talk
        elif decay == 1:
            values.add_(previous, alpha=scale)
        else:
            sweep(_add_decayed, values, previous, decay, float(scale))
        for where in unused:
            values[where] = 0

        def keep_residual() -> None:
            if scale != 1:
                residual.div_(scale)
            for where, waiting in postponed:
                residual[where].add_(waiting)

        if self._is_check_due(compressor, context):
            talk = partial(self._talk_and_measure, talk)
        return FeedbackExchange(talk, residual, keep_residual)

    def _add_narrow_residual(
        self,
        talk: Callable[..., ExchangeSteps],
        compressor: Compressor,
        values: Tensor,
        spans: NarrowSpans,
        segments: Sequence[Segment],
        context: RankContext,
    ) -> FeedbackExchange:
        stored = list(zip(segments, spans.blocks, strict=True))
        scale = float(context.scale)
        for segment, blocks in stored:
            if segment.used:
                sweep(_add_blocks, None, values[segment.begin : segment.end], blocks, scale)
            else:
                values[segment.begin : segment.end] = 0

        def store(residual: Tensor) -> None:
            for segment, blocks in stored:
                own = residual[segment.begin : segment.end]
                if not segment.used:
                    sweep(_add_blocks, None, own, blocks, scale)
                sweep(_store_blocks, None, own, blocks, 1 / scale)

        if not needs_residual_memory(compressor):
            # Once `Int1` has encoded the values, their memory is free until it decodes the mean.
            return FeedbackExchange(partial(_talk_and_store, talk, store), values, _keep_nothing)
        residual = torch.zeros_like(values)
        if self._is_check_due(compressor, context):
            talk = partial(self._talk_and_measure, talk)
        return FeedbackExchange(talk, residual, partial(store, residual))

    def _is_check_due(self, compressor: Compressor, context: RankContext) -> bool:
        """Return whether this rank is to see in this step whether the residual grows."""
        interval = EARLY_CHECK_STEPS if context.turn < CHECK_STEPS else CHECK_STEPS
        if (context.turn + 1) % interval != 0 or context.rank != 0:
            return False
        return not (self._warned or traits_of(compressor).bounded_residual)

    def _talk_and_measure(
        self,
        talk: Callable[..., ExchangeSteps],
        compressor: Compressor,
        values: Tensor,
        residual: Tensor,
        segments: Sequence[Segment],
        context: RankContext,
    ) -> ExchangeSteps:
        """Run `talk`, and record the norms of its input and residual for a later step to check."""
        norm = torch.linalg.vector_norm(values)
        yield from talk(compressor, values, residual, segments, context)
        self._check_earlier_steps(context)
        norms = torch.stack([norm, torch.linalg.vector_norm(residual)]) / context.scale
        self._unread.append((context.turn, compressor, HostCopy(norms)))

    def _check_earlier_steps(self, context: RankContext) -> None:
        """Reading the norms of the current step would make the host wait for a GPU."""
        squares: dict[Compressor, Any] = {}  # of input and residual, summed over the buckets
        while self._unread and self._unread[0][0] != context.turn:
            _, compressor, norms = self._unread.popleft()
            squares[compressor] = squares.get(compressor, 0) + norms.result().double().square()
        for compressor, sums in squares.items():
            self._check_growth(compressor, *sums.sqrt().tolist())

    def _check_growth(self, compressor: Compressor, norm: float, residual: float) -> None:
        """Judge the consecutive checks in which the residual was at least as large as the input.

        That alone is no divergence: a chunk's owner also keeps all ranks' error of the mean.
        """
        if not residual >= norm > 0:
            self._streaks.pop(compressor, None)
            return
        count, first = self._streaks.get(compressor, (0, residual))
        self._streaks[compressor] = count + 1, first
        sends_nothing = residual == norm and count + 1 >= WARN_SCORE
        if sends_nothing or residual > WARN_GROWTH * first:
            self._warned = True
            warn(
                "the compressor's error-feedback residual grows without end, from a norm of "
                f"{first:.3g} to {residual:.3g}: send more (more bits or levels, a larger share, a "
                "lower threshold), or use a compressor without error feedback, such as 'int8'",
                ResultWarning,
                stacklevel=2,
            )


def _keep_nothing() -> None:
    """There is no residual, or the exchange has stored it."""


def _talk_and_store(
    talk: Callable[..., ExchangeSteps],
    store: Callable[[Tensor], None],
    compressor: Compressor,
    values: Tensor,
    residual: Tensor,
    segments: Sequence[Segment],
    context: RankContext,
) -> ExchangeSteps:
    """Run a `talk` of two collectives, and store its residual before the second one."""
    steps = talk(compressor, values, residual, segments, context)
    all_gather = steps.send((yield next(steps)))  # a name would keep the first message alive
    store(residual)
    with suppress(StopIteration):
        steps.send((yield all_gather))


def _add_decayed(values: Tensor, residual: Tensor, decay: float, scale: float) -> None:
    residual.mul_(decay)
    values.add_(residual, alpha=scale)


def _add_blocks(none: None, values: Tensor, blocks: Int8Blocks, factor: float) -> None:
    for where, chunk in blocks.chunks():
        values[where].add_(chunk.decode().mul_(factor))


def _store_blocks(none: None, values: Tensor, blocks: Int8Blocks, factor: float) -> None:
    for where, chunk in blocks.chunks():
        chunk.encode(values[where] * factor)


def _cut_out(ranges: list[slice], where: slice) -> list[slice] | None:
    """Return `ranges` without `where`, or None unless one of them contains all of it.

    >>> _cut_out([slice(0, 4), slice(6, 9)], slice(6, 8))
    [slice(0, 4, None), slice(8, 9, None)]
    """
    for i, around in enumerate(ranges):
        if around.start <= where.start and where.stop <= around.stop:
            sides = slice(around.start, where.start), slice(where.stop, around.stop)
            rest = [side for side in sides if side.start < side.stop]
            return ranges[:i] + rest + ranges[i + 1 :]
    return None


def _piece_in_shard(slot: Any, shard_offset: int, place: slice) -> HeldPiece:
    """Clip a slot to the shard at `shard_offset` of its buffer, whose residual is at `place`."""
    begin = place.start + slot.view.storage_offset() - shard_offset  # may lie outside `place`
    end = begin + slot.view.numel()
    lo, hi = (min(max(edge, place.start), place.stop) for edge in (begin, end))
    return HeldPiece(slot, start=max(lo - begin, 0), place=slice(lo, hi))


def has_feedback(kind: Kind) -> bool:
    return kind != "flags" and kind[2] is not None and kind[2].feedback


class ResidualBuffer:
    """Holds one number per gradient element, initially zero: its residual.

    Its flat tensors mirror the gradient buffers of the kinds that `selected(kind)` accepts. Values
    follow their parameters when buckets are reassigned. They are sums, and have at least 32 bits.

    Of the buckets that `assign_shards(layout)` yields, it holds only this rank's shards. Values
    outside them, after a load, an average or a reassignment, wait on the host for the next pass.

    With `in_place`, passes overwrite the committed values. That halves the memory, but what would
    be rolled back becomes zero.
    """

    def __init__(self, selected: Callable[[Kind], bool]) -> None:
        self.steps = 0
        self.in_place = False
        self._resets = 0
        self._reset_step = 0  # the step of the last reset
        self.state = CompressorState()
        self._selected = selected
        self._layout: GradientLayout | None = None
        self._committed: dict[Kind, Tensor] = {}
        self._pending: dict[Kind, Tensor] = {}
        self._passes = 0  # since the last step
        self._decay = 1.0  # the factor of the last `multiply`
        self._undecayed: dict[Kind, list[slice]] = {}  # the committed values that still lack it
        self._loaded: dict[int, Tensor] = {}  # committed, but without a place in the flat tensors
        self.unsent: dict[int, Tensor] = {}  # the same, pending: a pass pops what it sends
        self.assign_shards: Callable[[Any], Iterable[Shard]] = lambda layout: ()
        self.shards: dict[tuple[Kind, int], HeldShard] = {}  # by the kind and offset of the bucket
        self._pieces: dict[int, HeldPiece] = {}  # by parameter index, for buckets with shards

    def begin(self, layout: GradientLayout, adds: bool) -> None:
        """Start a pass. `adds` says whether it accumulates onto an earlier pass's gradients."""
        if not self._fits(layout):
            self._reallocate(layout)
        self._layout = layout
        self._passes = self._passes + 1 if adds else 1
        if not self.accumulating:
            self.unsent = self._loaded if self.in_place else dict(self._loaded)
        self.state.begin(adds)

    def _fits(self, layout: GradientLayout) -> bool:
        """Return whether the flat residuals, as they are, mirror `layout`.

        A new bucket assignment is another layout of the same gradient buffers. Whole residuals
        fit it, but shards depend on the buckets.
        """
        if self._layout is None or self._layout.flats is not layout.flats:
            return False
        return self._layout is layout or not self.shards

    @property
    def accumulating(self) -> bool:
        return self._passes > 1

    def spans(self, kind: Kind, span: Tensor) -> tuple[Tensor, Tensor]:
        """Return the residual of a gradient span or of our shard, and where to write the next."""
        self._apply_decay()
        where = self._locate(kind, span)
        committed, pending = self._committed[kind][where], self._pending[kind][where]
        if not self.accumulating:
            return committed, pending
        # After an overflow, a program may zero the gradients itself, without `discard`.
        finite = pending.sum().isfinite()
        if finite.is_cpu:  # reading it from a GPU would wait for the device
            return pending if finite else committed, pending
        return torch.where(finite, pending, committed), pending

    def take_spans(self, kind: Kind, span: Tensor) -> Spans | NarrowSpans:
        """Return `spans` for an exchange, which overwrites them and so can apply their decay.

        The first pass of a step gets a span that still lacks the factor of `multiply` as it is,
        together with that factor. In every other case the decay is applied here.
        """
        if kind in self._undecayed and not self.accumulating:
            where = self._locate(kind, span)
            still_undecayed = _cut_out(self._undecayed[kind], where)
            if still_undecayed is not None:
                self._undecayed[kind] = still_undecayed
                residual = self._committed[kind][where]
                return Spans(residual, residual, self._decay)
        previous, residual = self.spans(kind, span)
        return Spans(previous, residual)

    def shard_bounds(self, kind: Kind, span: Tensor) -> tuple[int, ...] | None:
        """Return how a node's ranks divide this bucket; None if its residual is held whole."""
        shard = self.shards.get((kind, int(span.storage_offset())))
        return None if shard is None else shard.bounds

    def _locate(self, kind: Kind, span: Tensor) -> slice:
        """Return where the flat residual holds a gradient span, or this rank's shard of it."""
        offset = int(span.storage_offset())
        shard = self.shards.get((kind, offset))
        return slice(offset, offset + span.numel()) if shard is None else shard.place

    def commit(self, discarded: Collection[int] = ()) -> None:
        """Keep what the passes have written, except for the parameters with these indices."""
        if self._passes:
            self._committed, self._pending = self._pending, self._committed
            self._loaded, self.unsent = self.unsent, self._loaded
            self.steps += 1
            self.state.commit()
            if discarded:
                self.restore(self.before_commit(discarded))
        self._passes = 0

    def discard(self) -> None:
        if self.in_place and self._passes and self._pending:
            self._count_reset()
            self.unsent.clear()
            for flat in self._pending.values():
                flat.zero_()
        self._passes = 0
        self.state.discard()

    def before_commit(self, indices: Collection[int]) -> dict[int, ParamState]:
        """Return copies of these parameters' state before the last commit, until the next pass."""
        residuals = self._residuals_before_commit(indices) if indices else {}
        states = self.state.before_commit(indices)
        return {
            index: ParamState(residuals.get(index), states[index], self.unsent.get(index))
            for index in indices
        }

    def _residuals_before_commit(self, indices: Collection[int]) -> dict[int, Tensor]:
        """`commit` swaps the buffers, so the pending one holds the values from before it.

        In place, they are lost: a parameter that had a gradient gets zero, and the others nothing.
        """
        views = self._views(self._pending)
        held = views.keys() & indices
        if self.in_place and self._layout is not None:
            used = {slot.index for slot in self._layout.slots if slot.used}
            return {index: views[index].new_zeros(()) for index in held & used}
        return {index: views[index].clone() for index in held}

    def restore(self, states: dict[int, ParamState]) -> None:
        """Replace committed values by the result of `before_commit`."""
        views = self._views() if states else {}
        if self.in_place and any(residual is not None for residual, _, _ in states.values()):
            self._count_reset()
        for index, (residual, _, loaded) in states.items():
            if residual is not None:
                views[index].copy_(residual)
            if loaded is not None:
                self._loaded[index] = loaded
        self.state.restore({index: state for index, (_, state, _) in states.items()})

    def _count_reset(self) -> None:
        if self.steps > self._reset_step + RARE_RESET_STEPS:
            self._resets = 0
        self._resets += 1
        self._reset_step = self.steps
        if self._resets == WARN_RESETS:
            warn(
                f"gradients were discarded {WARN_RESETS} times, which under FSDP2 resets the error "
                "feedback: freeze the model for such passes, or use 'int8'",
                stacklevel=2,
            )

    def multiply(self, factor: float) -> None:
        """Multiply the committed values by `factor`, between passes.

        In place, that is left to their next exchange or reader, which saves a pass over memory.
        """
        self._apply_decay()
        self._decay = float(factor)
        self._loaded = {index: tensor * factor for index, tensor in self._loaded.items()}
        for kind, flat in self._committed.items():
            if flat is self._pending[kind]:
                self._undecayed[kind] = [slice(0, len(flat))]
            else:
                flat.mul_(factor)

    def _apply_decay(self) -> None:
        while self._undecayed:
            kind, ranges = self._undecayed.popitem()
            for where in ranges:
                self._committed[kind][where].mul_(self._decay)

    def average(self, all_reduce_mean: Callable[[Tensor], None]) -> None:
        """Average over the ranks, which preserves the total residual. All ranks must call it."""
        self._apply_decay()
        for kind, flat in self._committed.items():
            if self.shards:
                self._average_by_parameter(kind, all_reduce_mean)
            else:
                all_reduce_mean(flat)
        self.state.average(all_reduce_mean)

    def _average_by_parameter(self, kind: Kind, all_reduce_mean: Callable[[Tensor], None]) -> None:
        """The ranks hold different shards, so they average whole residuals, a few at a time."""
        assert self._layout is not None  # shards come from a layout
        views = self._views()
        slots = zip(self._layout.kinds, self._layout.slots, strict=True)
        index_of = {slot.view: slot.index for its_kind, slot in slots if its_kind == kind}
        for grads in flatten.buckets(index_of):
            indices = [index_of[grad] for grad in grads]
            joined = flatten.join(self._read(index, views[index]) for index in indices)
            all_reduce_mean(joined)
            means = joined.split([grad.numel() for grad in grads])
            for index, grad, mean in zip(indices, grads, means, strict=True):
                self._write(index, views[index], mean.view(grad.shape))

    def norm(self) -> float:
        self._apply_decay()
        return flatten.norm([*self._committed.values(), *self._loaded.values()])

    def state_dict(self, names: Sequence[str]) -> dict[str, Tensor]:
        """Return the committed values by parameter name, the compressor state and `steps`."""
        tensors = self.state.state_dict(names)
        if self._layout is None:
            tensors |= {names[index]: tensor for index, tensor in self._loaded.items()}
            counts_steps = self.steps != 0
        else:
            tensors |= {names[i]: x.contiguous() for i, x in self._read_all().items()}
            counts_steps = any(k != "flags" and k[2] is not None for k in self._layout.flats)
        if tensors or counts_steps:
            tensors[STEPS_KEY] = torch.tensor(self.steps)
        return tensors

    def load_state_dict(self, names: Sequence[str], tensors: dict[str, Tensor]) -> None:
        """Load the result of `state_dict`. Missing parameters get zeros."""
        self._loaded = {index: tensors[name] for index, name in enumerate(names) if name in tensors}
        self._passes, self.unsent = 0, {}
        self.steps = int(tensors.get(STEPS_KEY, 0))
        self.state.load_state_dict(names, tensors)
        if self._layout is not None:
            for flat in self._committed.values():
                flat.zero_()
            self._copy_loaded()

    def release(self) -> dict[int, Tensor]:
        """Reset the buffer and return the residuals that it held, by parameter index."""
        residuals = self._loaded | self._read_all()
        self.clear()
        self.load_state_dict((), {})
        return residuals

    def clear(self) -> None:
        """Drop the residuals and their memory. The compressor state and `steps` remain."""
        self._layout, self._committed, self._pending = None, {}, {}
        self.shards, self._pieces, self._undecayed = {}, {}, {}
        self._loaded, self.unsent, self._passes = {}, {}, 0

    def _reallocate(self, layout: GradientLayout) -> None:
        self._loaded |= self._read_all("cpu")
        counts = self._place_shards(layout)
        self._committed = {
            kind: torch.zeros_like(
                flat[: counts.get(kind)],
                dtype=ACCUMULATION_DTYPES.get(flat.dtype, flat.dtype),
                device=kind[1] if flat.is_meta else None,
            )
            for kind, flat in layout.flats.items()
            if self._selected(kind)
        }
        self._pending = {
            kind: flat if self.in_place else torch.zeros_like(flat)
            for kind, flat in self._committed.items()
        }
        self._layout, self._passes = layout, 0
        self._copy_loaded()

    def _place_shards(self, layout: GradientLayout) -> dict[Kind, int]:
        """Put this rank's shards one after another, and return the elements of each kind."""
        self.shards, self._pieces = {}, {}
        counts: dict[Kind, int] = {}
        for bucket, bounds, rank in self.assign_shards(layout):
            bucket_offset = bucket.span.storage_offset()
            shard_offset = bucket_offset + bounds[rank]  # in the gradient buffer
            first = counts.get(bucket.kind, 0)
            place = slice(first, first + bounds[rank + 1] - bounds[rank])
            counts[bucket.kind] = place.stop
            self.shards[bucket.kind, bucket_offset] = HeldShard(bounds, place)
            for slot in bucket.slots:
                self._pieces[slot.index] = _piece_in_shard(slot, shard_offset, place)
        return counts

    def _copy_loaded(self) -> None:
        loaded, self._loaded = self._loaded, {}
        for index, view in self._views().items():
            shape = self._pieces[index].slot.view.shape if index in self._pieces else view.shape
            if index in loaded and loaded[index].shape == shape:
                self._write(index, view, loaded.pop(index))

    def _read_all(self, device: str | None = None) -> dict[int, Tensor]:
        return {index: self._read(index, view, device) for index, view in self._views().items()}

    def _read(self, index: int, view: Tensor, device: str | None = None) -> Tensor:
        """Return a parameter's whole residual: its `view`, or a new tensor if that is a piece."""
        if index not in self._pieces:
            return view
        slot, start, _ = self._pieces[index]
        flat = view.new_zeros(slot.view.numel(), device=device)
        if index in self._loaded:
            flat.copy_(self._loaded[index])
        flat[start : start + len(view)].copy_(view)
        return flat.as_strided(slot.view.size(), slot.view.stride())

    def _write(self, index: int, view: Tensor, whole: Tensor) -> None:
        if index not in self._pieces:
            view.copy_(whole)
            return
        slot, start, _ = self._pieces[index]
        flat = self._loaded[index] = torch.empty(whole.numel(), dtype=view.dtype, device="cpu")
        flat.as_strided(slot.view.size(), slot.view.stride()).copy_(whole)
        view.copy_(flat[start : start + len(view)])
        flat[start : start + len(view)] = 0
        if not flat.any():
            del self._loaded[index]

    def _views(self, flats: dict[Kind, Tensor] | None = None) -> dict[int, Tensor]:
        """Return each parameter's view or piece of `flats`, by default of the committed values."""
        self._apply_decay()
        if self._layout is None:
            return {}
        flats = flats or self._committed
        views = {}
        for kind, slot in zip(self._layout.kinds, self._layout.slots, strict=True):
            flat = flats.get(kind)
            if flat is None:
                continue
            if slot.index in self._pieces:
                views[slot.index] = flat[self._pieces[slot.index].place]
            else:
                grad = slot.view
                views[slot.index] = flat.as_strided(
                    grad.size(), grad.stride(), grad.storage_offset()
                )
        return views


class CompressorState:
    """Holds named tensors of any shape per parameter, such as PowerSGD's factor."""

    def __init__(self) -> None:
        self._older: dict[Key, Tensor] = {}
        self._last: dict[Key, Tensor] = {}  # of the last step, whose exchanges may still write
        self._pending: dict[Key, Tensor] = {}
        self._passes = 0

    def begin(self, adds: bool) -> None:
        if not adds:
            self.discard()
        self._passes += 1

    def for_param(self, index: int) -> MutableMapping[str, Tensor]:
        """Return the `Segment.notes` of one parameter for the current pass."""
        earlier_passes = self._pending if self._passes > 1 else {}
        return _StateView(index, self._pending, [earlier_passes, self._last, self._older])

    def commit(self) -> None:
        if self._passes:
            self._older |= self._last
            self._last, self._pending, self._passes = self._pending, {}, 0

    def discard(self) -> None:
        self._pending, self._passes = {}, 0

    def before_commit(self, indices: Collection[int]) -> dict[int, dict[Key, Tensor]]:
        states: dict[int, dict[Key, Tensor]] = {index: {} for index in indices}
        for key, tensor in self._older.items():
            if key[0] in states:
                states[key[0]][key] = tensor
        return states

    def restore(self, states: dict[int, dict[Key, Tensor]]) -> None:
        for tensors in (self._older, self._last):
            for key in [key for key in tensors if key[0] in states]:
                del tensors[key]
        for state in states.values():
            self._older |= state

    def average(self, all_reduce_mean: Callable[[Tensor], None]) -> None:
        """Average over the ranks, which must all call it and hold the same keys."""
        self._older |= self._last
        self._last = {}
        for key in sorted(self._older):
            flat = self._older[key].reshape(-1).clone()
            all_reduce_mean(flat)
            self._older[key] = flat.view(self._older[key].shape)

    def state_dict(self, names: Sequence[str]) -> dict[str, Tensor]:
        """Return the committed tensors under keys such as ":momentum:0.weight"."""
        committed = self._older | self._last
        return {f":{name}:{names[index]}": tensor for (index, name), tensor in committed.items()}

    def load_state_dict(self, names: Sequence[str], tensors: dict[str, Tensor]) -> None:
        indices = {name: index for index, name in enumerate(names)}
        self.discard()
        self._last, self._older = {}, {}
        for key, tensor in tensors.items():
            match key.split(":", 2):
                case ["", name, param] if param in indices:
                    self._older[indices[param], name] = tensor


class _StateView(MutableMapping[str, Tensor]):
    """Writes to `target`. Reads its own writes, or else the first of `sources` with the key."""

    def __init__(self, index: int, target: dict[Key, Tensor], sources: list[dict[Key, Tensor]]):
        self._index, self._target = index, target
        self._sources = ChainMap({}, *sources)

    def __getitem__(self, name: str) -> Tensor:
        return self._sources[self._index, name]

    def __setitem__(self, name: str, tensor: Tensor) -> None:
        self._sources[self._index, name] = self._target[self._index, name] = tensor

    def __delitem__(self, name: str) -> None:
        raise TypeError(f"compressor state {name!r} can be overwritten but not deleted")

    def __iter__(self) -> Iterator[str]:
        keys = (*self._target, *self._sources)
        return iter({name for index, name in keys if index == self._index})

    def __len__(self) -> int:
        return sum(1 for _ in self)
