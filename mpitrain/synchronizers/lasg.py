"""Lazy aggregation: a rank skips its upload while its gradient has changed little.

The server of the paper is divided among the ranks. Rank q stores chunk q of every rank's last
upload, averages these rows anew after each upload, and sends the mean to all ranks:

                      rank 0    rank 1    rank 2
    rank 0 uploads    new       new       new
    rank 1 skips      stored    stored    stored
    rank 2 uploads    new       new       new
    all-gather      | mean    | mean    | mean    |

There is no running sum, so a replaced upload leaves neither a rounding error nor a NaN behind.
Compressed uploads are stored encoded. Those of top-k go whole to all ranks, and need no all-gather.
"""

import contextlib
import time
from collections import deque
from collections.abc import Generator
from dataclasses import dataclass
from functools import cache, partial
from math import inf
from typing import Any, ClassVar

import numpy
import torch
from torch import Tensor

from mpitrain.collectives.step import chunk_bounds
from mpitrain.compressors import Request, list_compressors
from mpitrain.compressors.cast import Auto
from mpitrain.compressors.exchange import gathered, two_step
from mpitrain.compressors.pipeline import CommPhase, Steps, phase_of
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.asynchronous.delayed_reduce import (
    ReduceBuffer,
    fill_gradients,
    run_closure,
)
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import Flats, wait
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, EveryStep, Rounds, Step, Tools
from mpitrain.synchronizers.stale import DelayedGradients
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.flatten import norm

HISTORY = 10  # steps whose mean gradients set the limit of rule="same_batch"


@dataclass(frozen=True)
class LASG:
    """Skip a rank's upload while its gradient has changed little, and reuse its last upload.

    All ranks have the same model after each step. A rank that skips still sends its chunk of the
    new mean, which is half of the dense bytes, unless all ranks skip. With `compressor="top_k"` it
    sends nothing of the compressed tensors; that is SASG. Memory: four copies of the gradients.
    Source: Chen, Sun and Yin, LASG (arXiv 2002.11360); with Adam, their CADA.

    A rank that skips still waits for the others. Reusing gradients lowers the highest stable
    learning rate. Clipping is local, and nothing overlaps with backward. `traffic` omits one small
    all-reduce per step. A rank that overflows, or has finished in `join()`, is left out of the
    average. All ranks upload after a save or a load, so checkpoints load on any number of ranks.

    The default rule relies on the noise of different batches averaging out. The second pass of
    "same_batch" updates BatchNorm's statistics again.

    Args:
        threshold: A larger value skips more uploads, and 0 skips none.
        max_delay: The most uploads that a rank skips in a row.
        rule: With "last_upload", a rank with gradient g and last uploaded gradient s skips while
            `|g - s|² < threshold * (|g|² + |s|²)`; for 1, while their inner product is positive.
            "same_batch" is the paper's rule WK2 and needs `step(closure)`. It calls the closure a
            second time, at the parameters of the last upload, and skips while the squared distance
            of the two gradients is below `threshold` times the mean squared norm of the last 10
            averaged gradients. It takes a copy of the parameters.
        start: Initial steps in which gradients are averaged as usual.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.LASG(max_delay=2))`
    """

    threshold: float = 1.0
    max_delay: int = 1
    rule: str = "last_upload"
    start: int = 0
    replaces_step: ClassVar[bool] = True
    sends_gradients: ClassVar[bool] = True
    supports_hierarchy: ClassVar[bool] = False  # each rank decides whether it uploads

    def __post_init__(self) -> None:
        checks.in_range(self, threshold=(0, inf))
        checks.steps(self, max_delay=1, start=0)
        check_choice("rule", self.rule, ("last_upload", "same_batch"))

    def check(self, size: int, compressor: CompressorOption) -> None:
        for codec in list_compressors(compressor):
            if codec.talk not in (two_step, gathered) or isinstance(codec, Auto):
                raise UsageError(
                    f"synchronizer={self!r} with compressor={codec!r}: its messages cannot be "
                    "reused in a later step; choose compressor='top_k' or 'int8'"
                )

    def rounds(self, tools: Tools) -> Rounds:
        checks.dense_optimizer(self, tools.optimizer)
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, LazyGradients(tools, self), self.start)


class LazyGradients(DelayedGradients):
    """Decides whether this rank uploads, and steps with the mean of all ranks' last uploads.

    Checkpoints hold no uploads: after a synchronization or a load, every rank uploads.
    """

    resumable = property(lambda self: self.replicas_equal)  # nothing is in flight after a step
    _current: ReduceBuffer  # this step's gradients; the exchange replaces them with the mean
    _reference: ReduceBuffer  # the gradients that the rule compares them with
    _mean: ReduceBuffer  # a copy for steps without uploads: optimizers may overwrite `.grad`

    def __init__(self, tools: Tools, options: LASG) -> None:
        super().__init__(tools, depth=0)
        self._options, self._same_batch = options, options.rule == "same_batch"
        self._uploads = StoredUploads(tools)
        self._uploaded: list[bool] | None = None  # which gradients it had; None forces an upload
        self._delay = 0
        self._squared_norms: deque[float] = deque(maxlen=HISTORY)

    def update(self, step: Step, closure: Closure) -> Any:
        if self._same_batch:
            self._allocate()
            self._evaluate_at_last_upload(closure)
        return super().update(step, closure)

    def _exchange(self, summary: Summary | None) -> None:
        start = time.perf_counter()
        if summary is not None and not summary.own.training:
            self.replicas_equal = False  # it does not know the hyperparameters of the others
        self._allocate()
        current = self._current
        fill_gradients(current, self._tools.params, self._trained)
        if uploads := self._must_upload():
            self._remember_upload()
        else:
            self._delay += 1
            self._tools.meter.skipped += self._trained
            current.used = [False] * len(current.used)  # so that its residuals stay as they are
        if self._uploads.average(current, self._queue.transport, uploads):
            _copy(self._mean.flats, current.flats)
        else:
            _copy(current.flats, self._mean.flats)
        if self._same_batch:
            factor = current.correction(self._tools.comm.size)
            self._squared_norms.append((factor * norm(current.flats.values())) ** 2)
        self.exchange_seconds = time.perf_counter() - start
        self._step_with(current)

    def finish(self, summary: Summary) -> None:
        super().finish(summary)
        self._forget()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._forget()

    def _forget(self) -> None:
        self._uploaded = None
        self._squared_norms.clear()

    def _allocate(self) -> None:
        if self._queue.has_new_params():
            self._queue.allocate()
            self._current, self._reference, self._mean = (self._queue.acquire() for _ in range(3))
            self._uploads.clear()
            self._forget()
            if self._same_batch:
                self._queue.replica.set_anchors()

    def _must_upload(self) -> bool:
        """Apply the rule. After an overflow, or without a batch, a rank uploads zeros once."""
        current, reference = self._current.flats, self._reference.flats
        if self._current.used != self._uploaded:  # or a frozen parameter would keep moving
            return True
        if not any(self._current.used):
            return False
        if self._delay >= self._options.max_delay:
            return True
        if self._same_batch:
            scale = sum(self._squared_norms) / HISTORY
        else:
            scale = norm([*current.values(), *reference.values()]) ** 2
        change = norm(flat - reference[kind] for kind, flat in current.items()) ** 2
        return not change < self._options.threshold * scale  # a NaN is neither hidden nor reused

    def _remember_upload(self) -> None:
        self._uploaded, self._delay = self._current.used, 0
        if self._same_batch:
            self._queue.replica.set_anchors()
        else:
            _copy(self._reference.flats, self._current.flats)

    def _evaluate_at_last_upload(self, closure: Closure) -> None:
        """Fill `_reference` with this batch's gradients at the parameters of the last upload.

        It runs even if the upload is forced, because the closure may call collectives.
        """
        if closure is None:
            advice = "pass a closure to step(), or leave out rule"
            raise checks.option_error(self._options, "rule", f"it needs two gradients: {advice}")
        replica, params = self._queue.replica, self._tools.params
        devices = {param.device for param in params if not param.is_cpu}
        kind = next((device.type for device in devices), "cuda")
        replica.read_params()  # into the flats of `_current`, which are free
        replica.reset_to_anchors()
        try:
            with torch.random.fork_rng(list(devices), device_type=kind):  # the same dropout masks
                run_closure(closure)
        finally:
            replica.write_params()
        fill_gradients(self._reference, params, True)
        for param in params:
            param.grad = None


class StoredUploads:
    """This rank's share of every rank's last upload. The constructor is collective."""

    def __init__(self, tools: Tools) -> None:
        self._rank, self._size = tools.comm.rank, tools.comm.size
        self._upload, self._download = tools.open_channel("uploads"), tools.open_channel("means")
        self._bounds = cache(lambda count: numpy.array(chunk_bounds(count, tools.comm.size)))
        self._rows: dict[int, Tensor] = {}  # by part; one row for each rank

    def clear(self) -> None:
        """Free the rows. All ranks must call it, and upload in the next `average`."""
        self._rows.clear()

    def average(self, buffer: ReduceBuffer, transport: CompressedTransport, uploads: bool) -> bool:
        """Sum `buffer.counts`, and return whether any rank uploads. Collective.

        If so, the gradients in `buffer` are replaced by the mean of the ranks' last uploads.
        """
        control = torch.cat([buffer.counts, buffer.counts.new_zeros(self._size)])
        counts, flags = control.split([len(buffer.counts), self._size])
        flags[self._rank] = uploads
        self._upload.all_reduce(control, op="sum", what="who uploads").wait()
        buffer.counts.copy_(counts)
        senders = flags.numpy() > 0
        if not senders.any():
            return False
        buffer.mark_used()
        parts = [part for part in buffer.parts if part.span.numel()]
        transport.begin(buffer.replica.arena, False)
        for part in parts:
            part.work = transport.start_wrapped(part, partial(self._lazily, part.index, senders))
        transport.residuals.commit()
        wait(parts)
        return True

    def _lazily(self, part: int, senders: numpy.ndarray, exchange: Steps) -> Steps:
        """Run `exchange`, but let only the `senders` send in its first collective."""
        request: Any = next(exchange)
        collective, message = request.collective, request.message
        if collective == "all_reduce":
            bounds = self._bounds(message.numel())
            rows = yield from self._replace_rows(part, senders, message, numpy.diff(bounds))
            torch.mean(rows, 0, out=message[bounds[self._rank] : bounds[self._rank + 1]])
            result = yield phase_of(Request("all_gather", message), self._download, self._size)
        else:
            if collective == "all_gather":
                message = message[self._rank].repeat(self._size, 1)
            lengths = numpy.full(self._size, message.shape[1])
            result = yield from self._replace_rows(part, senders, message, lengths)
        with contextlib.suppress(StopIteration):
            while True:
                result = yield exchange.send(result)

    def _replace_rows(
        self, part: int, senders: numpy.ndarray, message: Tensor, lengths: numpy.ndarray
    ) -> Generator[CommPhase, Tensor, Tensor]:
        """Send `lengths[q]` elements to each rank q if this is a sender; return the rows."""
        own, sends = int(lengths[self._rank]), bool(senders[self._rank])
        flat = message.view(-1) if sends else message.view(-1)[:0]
        start = partial(self._upload.all_to_all_v, flat.cpu(), lengths * sends, senders * own)
        received = yield CommPhase(start, sends * (flat.numel() - own) * flat.element_size())
        received = received.view(int(senders.sum()), own).to(message.device)
        if senders.all():
            self._rows[part] = received
        else:
            self._rows[part][torch.from_numpy(senders.nonzero()[0]).to(message.device)] = received
        return self._rows[part]


def _copy(targets: Flats, sources: Flats) -> None:
    for kind, target in targets.items():
        target.copy_(sources[kind])
