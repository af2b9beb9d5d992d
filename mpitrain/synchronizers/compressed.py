"""A transport that sends buckets compressed.

It stands before `bsp`, which does what travels dense: small tensors, the flags, gradients that came
late. What a compressor leaves behind of a bucket is added to the next values of the same
parameters, see `compressors.kept`. A price probe, whose parts belong to no bucket, leaves all that
alone.

Halves: how compressed chunks reach all ranks, the second half of `schedule="dear"`.

Gradients are replaced by what travels, on their owner too, so that all ranks have the same. Of
parameters only the differences travel to what all ranks hold, and their owner remembers by how much
they were rounded: so errors do not add up, and are small where steps are.

    owner    1.00 --> 1.13 --> 1.26     the optimizer's, with what is owed
    all      1.0      1.1      1.3      in steps of 0.1
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import torch

from mpitrain.compressors import ExchangeSteps, Int8, RankContext, ResidualBuffer, Segment
from mpitrain.compressors.cast import is_active
from mpitrain.compressors.exchange import (
    ACCUMULATION_DTYPES,
    all_gather,
    chunk_bounds,
    mean_compressor,
    reduce_scatter,
)
from mpitrain.errors import UsageError

PROBED = 1 << 30  # the step that a price probe is of: after every warm-up
EVERY = 8  # steps between two looks at what is left behind, among the first
FIRST = 64  # steps; then there are so many between two
ENOUGH = 6  # points after which something is said: 3 for a look at which more was left than
#                   there had been, 1 where nothing was sent


class CompressedTransport:
    """A Transport; plain: the one of what travels dense. talks: `talking.Talks`.

    usual: the compressor whose messages a price probe sends, or None. meter: a `traffic.Meter`.
    scale(): by what losses are multiplied; what is kept is in units of gradients without it.
    """

    def __init__(
        self,
        plain: Any,
        talks: Any,
        seat: RankContext,
        usual: Any,
        meter: Any,
        scale: Callable[[], float] = lambda: 1.0,
    ) -> None:
        self.algorithm = plain.algorithm
        self.residuals = ResidualBuffer(
            lambda kind: kind != "flags" and kind[2] is not None and kind[2].feedback
        )
        self._plain = plain
        self._talks = talks
        self._seat = seat
        self._usual = usual
        self._meter = meter
        self._scale = scale
        self._grown: dict[Any, int] = {}  # points by code, see `_look`
        self._halves = Halves(seat)

    def begin(self, arena: Any, adds: bool) -> None:
        """A pass of the parts of `arena` begins. adds: to the values of an earlier one.

        Raises UsageError where a compressor cannot take what is added.
        """
        self.residuals.begin(arena, adds)
        for code in (
            kind[2] for kind in arena.flats if self.residuals.accumulating and kind != "flags"
        ):
            if getattr(code, "once", False):
                raise UsageError(
                    f"compressor={code!r} takes all gradients of a step at once, and "
                    "this backward adds to those of another: put all but the last "
                    "into `with optimizer.no_sync():`"
                )

    def start(self, part: Any) -> Any:
        """Submit `part`; return its Work."""
        probe = part.bucket is None
        code = self._usual if probe else part.bucket.kind and part.bucket.kind[2]
        if not is_active(code):
            if not probe and part.bucket.slots:
                self._meter.send(part.span.nbytes, 2)
            return self._plain.start(part)
        _arrive(part)
        talk = self._probe(code, part.span) if probe else self._talk(code, part, code.talk)
        return self._talks.begin(talk, part.what, metered=not probe)

    def scatter(self, part: Any) -> Any:
        """Submit the half after which this rank's chunk of `part.bounds` is final."""
        if part.bucket is None:
            return self._probed_half(part, reduce_scatter)
        code = code_of(part)
        if code is None:
            self._meter.send(part.span.nbytes, 1)
            return self._plain.scatter(part)
        _arrive(part)
        return self._talks.begin(
            self._talk(code, part, partial(reduce_scatter, bounds=part.bounds)), part.what
        )

    def hold(self, parts: Sequence[Any]) -> None:
        """Remember the parameters in `parts`, whose chunks are about to be updated. Local."""
        self._halves.hold(parts)

    def gather(self, part: Any) -> Any:
        """Submit the half that brings every rank's chunk to all ranks.

        Gradients travel as they are, in 8 bits at least: nothing makes up for what is lost here.
        Parameters travel as how far they are from what all ranks hold.
        """
        if part.bucket is None:
            return self._probed_half(part, all_gather)
        code = code_of(part)
        if code is None:
            self._meter.send(part.span.nbytes, 1)
            return self._plain.gather(part)
        code = Int8() if code.feedback and not self._halves.holds(part) else mean_compressor(code)
        return self._talks.begin(self._halves.gather(code, part, self._turned(part)), part.what)

    def clear_rounding_errors(self) -> None:
        """Forget by how much parameters were rounded: a checkpoint has them as they are."""
        self._halves.owed.clear()

    def _turned(self, part: Any) -> RankContext:
        return self._seat._replace(
            turn=self.residuals.steps, place=part.span.storage_offset(), scale=self._scale()
        )

    def _probed_half(self, part: Any, half: Any) -> Any:
        """Submit half an exchange for its price."""
        if self._usual is None:
            return (self._plain.scatter if half is reduce_scatter else self._plain.gather)(part)
        span, seat = part.span, self._seat
        code = self._usual if half is reduce_scatter else mean_compressor(self._usual)
        bounds = chunk_bounds(span.numel(), seat.size, code.unit)
        return self._talks.begin(half(code, span, None, [], seat, bounds), part.what, metered=False)

    def _probe(self, code: Any, span: torch.Tensor) -> ExchangeSteps:
        rows = max(
            number
            for number in range(1, int(span.numel() ** 0.5) + 1)
            if span.numel() % number == 0
        )
        yield from code.talk(
            code, span, None, [Segment(0, span.numel(), rows)], self._seat._replace(turn=PROBED)
        )

    def turn(self) -> None:
        """Let what is under way go on, if it comes in several phases. Collective."""
        self._talks.next_phase()

    def _talk(self, code: Any, part: Any, talk: Any) -> ExchangeSteps:
        """Make the span of `part` the mean of what the ranks send for it."""
        span = part.span
        values = (
            span.to(ACCUMULATION_DTYPES[span.dtype]) if span.dtype in ACCUMULATION_DTYPES else span
        )
        seat = self._turned(part)
        runs = [
            Segment(lo, hi, _rows(slot.view), self.residuals.state.for_param(slot.index), slot.used)
            for slot, lo, hi in _slots(part)
        ]
        if hasattr(code, "prepare"):
            code.prepare(values, runs, seat)
        if code.feedback:
            yield from self._owing(partial(talk, code), part.bucket.kind, span, values, runs, seat)
        else:
            yield from talk(code, values, None, runs, seat)
        if values is not span:
            span.copy_(values)

    def _owing(
        self,
        talk: Any,
        kind: Any,
        span: torch.Tensor,
        values: torch.Tensor,
        runs: Sequence[Segment],
        seat: RankContext,
    ) -> ExchangeSteps:
        """Add what is owed, and note what is left behind of all."""
        owed, left = self.residuals.spans(kind, span)
        idle = [run for run in runs if not run.used]
        still = [owed[run.begin : run.end].clone() for run in idle]
        values.add_(owed, alpha=seat.scale)
        for run in idle:  # where nobody has a gradient there will be no update to pay into
            values[run.begin : run.end] = 0
        look = (seat.turn + 1) % (EVERY if seat.turn < FIRST else FIRST) == 0
        length = torch.linalg.vector_norm(values) if look else None
        yield from talk(values, left, runs, seat)
        if length is not None:
            self._look(kind[2], float(length), float(torch.linalg.vector_norm(left)))
        if seat.scale != 1:
            left.div_(seat.scale)
        for run, rest in zip(idle, still, strict=True):
            left[run.begin : run.end].add_(rest)

    def _look(self, code: Any, length: float, left: float) -> None:
        """Say so, once, if time and again as much is left behind as there was, or more."""
        before = self._grown.get(code, 0)
        self._grown[code] = before + (3 if left > length else 1) if left >= length > 0 else 0
        if before < ENOUGH <= self._grown[code] and self._seat.rank == 0:
            warnings.warn(
                f"compressor={code!r} leaves behind {left / length:.3g} times what it is given, "
                "which is added to the next gradients and grows without end: let it send more "
                "(levels, share, a lower threshold), or give one without feedback",
                stacklevel=2,
            )


def _arrive(part: Any) -> None:
    if part.work is not None:
        part.work.wait(block=True)


def tensors_of(part: Any) -> list[tuple[int, int]]:
    """Return where each tensor of `part` begins and ends in its span."""
    return [(lo, hi) for _, lo, hi in _slots(part)]


def _slots(part: Any) -> Iterator[tuple[Any, int, int]]:
    """Yield the slots of `part`, with where each begins and ends in its span."""
    count, first = part.span.numel(), part.span.storage_offset()
    for slot in part.bucket.slots:
        lo = slot.view.storage_offset() - first
        hi = min(lo + slot.view.numel(), count)
        if max(lo, 0) < hi:
            yield slot, max(lo, 0), hi


def _rows(view: torch.Tensor) -> int:
    """Return the rows of a tensor as a matrix, as it lies in memory: its outermost dimension."""
    if view.dim() < 2:
        return 1
    return max(zip(view.stride(), view.shape, strict=True))[1]


UNEVEN = 1.5  # times the equal chunk that the longest may have: messages are all as long


def code_of(part: Any) -> Any:
    """Return the compressor of the halves of `part`, None if they travel dense."""
    code = part.bucket.kind and part.bucket.kind[2]
    longest = max(hi - lo for lo, hi in pairwise(part.bounds))
    return code if longest * (len(part.bounds) - 1) <= UNEVEN * part.span.numel() else None


class Halves:
    """Those of one transport."""

    def __init__(self, seat: RankContext) -> None:
        self.owed: dict[Any, torch.Tensor] = {}  # by part, of this rank's chunk
        self._held: dict[Any, torch.Tensor] = {}  # what all ranks have of it, before an update
        self._seat = seat

    def hold(self, parts: Sequence[Any]) -> None:
        """Remember this rank's chunks of `parts`."""
        self._held = {part: self._chunk(part).clone() for part in parts if code_of(part)}
        self.owed = {part: rest for part, rest in self.owed.items() if part in self._held}

    def holds(self, part: Any) -> bool:
        """Say whether `part` has parameters that are being updated."""
        return part in self._held

    def gather(self, code: Any, part: Any, seat: RankContext) -> ExchangeSteps:
        """Bring the chunks of `part` to all ranks."""
        span, held = part.span, self._held.pop(part, None)
        wide = ACCUMULATION_DTYPES.get(span.dtype, span.dtype)
        if held is None:
            values = span.to(wide)
            yield from all_gather(code, values, None, [], seat, part.bounds)
            if values is not span:
                span.copy_(values)
            return
        lo, hi = part.bounds[seat.rank : seat.rank + 2]
        exact = span[lo:hi].to(wide, copy=True)
        if part in self.owed:
            exact.add_(self.owed[part])
        changes = torch.empty_like(span, dtype=wide)
        torch.sub(exact, held, out=changes[lo:hi])
        yield from all_gather(code, changes, None, [], seat, part.bounds)
        with torch.no_grad():
            span[lo:hi] = held
            span.copy_(changes.add_(span))
            self.owed[part] = exact.sub_(span[lo:hi])

    def _chunk(self, part: Any) -> torch.Tensor:
        lo, hi = part.bounds[self._seat.rank : self._seat.rank + 2]
        chunk: torch.Tensor = part.span[lo:hi]
        return chunk
