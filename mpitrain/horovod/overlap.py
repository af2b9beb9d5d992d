"""The core's transport for the Horovod API, which sends copies of the buckets during backward.

The program may still change a gradient until `synchronize`. So the ranks then compare each bucket
with what they sent, and reduce it again if it differs on any. The result never depends on when a
bucket was sent.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from mpitrain.backend.work import translate_errors
from mpitrain.gradients.arena import Arena, Part, Slot
from mpitrain.gradients.schedule import InOrder
from mpitrain.horovod.compression import GradientEncoding
from mpitrain.horovod.queues import OUTDATED, VALID, BucketQueue, Launched
from mpitrain.transports.bsp import BSP
from mpitrain.utils.gpu_streams import SharedStreams

MAX_PAUSE = 255  # steps without overlap, after buckets were sent in vain


class OverlapTransport:
    """Has the `begin` and `start` of a `Transport`, which are all that a dense pass calls."""

    def __init__(self, queue: BucketQueue, encoding: GradientEncoding) -> None:
        self._queue, self._encoding = queue, encoding
        queue.op = encoding.engine_op
        self._dense = BSP(queue.channel, op=queue.op)
        self._parts: list[Part] = []  # one for each bucket, without that of the flags
        self._schedule = InOrder([])
        self._left: list[float] = []  # hook calls that each parameter has yet to get
        self._missing: list[int] = []  # parameters that each bucket has yet to get
        self._valid: dict[int, Launched] = {}  # by part: what the coming pass need not send
        self._statuses: list[int] = []
        self._spares: dict[object, Tensor] = {}
        self._pause = self._paused = 0  # the length of the last pause, and what is left of it

    def begin_step(self, arena: Arena, expected: list[float]) -> None:
        """Send a bucket once its parameters have had the `expected` numbers of gradients."""
        queue = self._queue
        self._parts = arena.parts[:-1]
        self._schedule = InOrder(arena.owners())
        self._left = expected
        self._missing = [len(bucket.slots) for bucket in arena.buckets]
        spans = [part.span for part in self._parts]
        queue.formats = [(x.numel(), self._encoding.dtype_for(x), x.device) for x in spans]
        if queue.was_wasted:  # each attempt in vain doubles the pause
            self._paused = self._pause = min(2 * self._pause + 1, MAX_PAUSE)
        elif self._paused:
            self._paused -= 1
        else:
            self._pause = 0
        queue.was_wasted = False

    def note(self, slot: Slot, streams: SharedStreams) -> None:
        """Count a gradient that has come into the buffer, and send what is complete. Local."""
        self._left[slot.index] -= 1
        if self._paused or not -1 < self._left[slot.index] <= 0:
            return
        bucket = slot.bucket.index
        self._missing[bucket] -= 1
        for number in () if self._missing[bucket] else self._schedule.full(bucket):
            if self._queue.is_next(number):
                with streams:
                    self._send(number, keeps_snapshot=True)

    @torch.no_grad()
    @translate_errors()
    def _send(self, number: int, keeps_snapshot: bool = False) -> None:
        span, snapshot = self._parts[number].span, None
        if keeps_snapshot:
            snapshot = self._spare(("snapshot", number), span, span.dtype).copy_(span)
        self._queue.launch(self._encoded(self._parts[number]), snapshot)

    def _encoded(self, part: Part) -> Tensor:
        span, encoding = part.span, self._encoding
        return encoding.encode(span, self._spare(part.index, span, encoding.dtype_for(span)))

    def _spare(self, key: object, span: Tensor, dtype: torch.dtype) -> Tensor:
        """Return memory for a copy. Host memory is kept: new pages take longer than the copy."""
        if not span.is_cpu:
            return torch.empty_like(span, dtype=dtype)
        if key not in self._spares:
            self._spares[key] = torch.empty_like(span, dtype=dtype)
        return self._spares[key]

    def compare(self) -> None:
        """Note which of the buckets in flight hold what the buffer holds now. Local."""
        sent = zip(self._parts, self._queue.launched, strict=False)
        same = [_same_bits(part.span, launched.snapshot) for part, launched in sent]
        self._statuses = [VALID if is_same else OUTDATED for is_same in same]

    def agree(self, comm: Any) -> None:
        """Keep the buckets in flight that `compare` has found valid on all ranks. Collective."""
        self._valid = self._queue.finish(comm, self._statuses, self._send)

    def begin(self, arena: Arena, adds: bool) -> None:
        pass

    def start(self, part: Part) -> Any:
        if (launched := self._valid.pop(part.index, None)) is not None:
            flat, work = launched.flat, launched.work
        elif self._encoding.is_plain or not part.bucket.slots:
            return self._dense.start(part)
        else:
            flat = self._encoded(part)
            work = self._dense.start_on(part, flat)
        return DecodingWork(work, lambda: self._encoding.decode(flat, part.span))


class DecodingWork:
    """The all-reduce of a copy, whose first `wait` puts the result into the buffer."""

    crossing, ended = None, True  # what `BSP.start` reads of it in the next pass

    def __init__(self, work: Any, decode: Callable[[], None]) -> None:
        self._pending: tuple[Any, Callable[[], None]] | None = work, decode

    def wait(self, block: bool = False) -> None:
        if self._pending is not None:
            (work, decode), self._pending = self._pending, None
            work.wait(block=block)
            decode()


def _same_bits(span: Tensor, snapshot: Any) -> bool:
    """Compare the values: `p.grad.data.mul_` and GradScaler leave no other trace of a change."""
    return torch.equal(span.view(torch.int64), snapshot.view(torch.int64))
