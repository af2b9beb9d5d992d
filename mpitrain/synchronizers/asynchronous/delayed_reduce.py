"""A queue of all-reduces whose results are used some steps later, in launch order.

Each has the shape of the parameters. For a single all-reduce in flight, see `averaging`.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from mpitrain.comm.replicas import broadcast_parameters, for_each_large
from mpitrain.compressors import list_compressors
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.local_steps.events import END_ROUND, SEND, Event
from mpitrain.synchronizers.local_steps.local_base import LocalMethod
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import (
    PART_BYTES,
    Flats,
    Replica,
    launch,
    multiply,
    trainable,
    wait,
)
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, Tools
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.protocols import Channel, Work
from mpitrain.utils.torch_compat import gradient_dtype

ROUND_STEPS = 16  # between two control all-reduces, for which all ranks wait


class ReduceBuffer:
    """The gradients or the update of a step, in `flats`, which are laid out like `replica`."""

    _work: Work  # the all-reduce of `counts`

    def __init__(self, replica: Replica, flats: Flats, param_count: int) -> None:
        self.replica = replica
        self.flats = flats
        self.views = replica.views_of(flats)
        self.parts = [Part(p.index, p.bucket, self._span(p), p.what) for p in replica.arena.parts]
        # Summed over the ranks: whether a rank trained, then whether it had each gradient.
        self.counts = torch.zeros(param_count + 1, device="cpu")
        self.used = [True] * len(self.views)  # whether this rank has a value for each view

    def set_count(self, updates: int) -> None:
        self.counts.zero_()
        self.counts[0] = updates

    def correction(self, size: int) -> float:
        """Return the factor that leaves idle ranks out of the mean; 0 if no rank trained."""
        trained = float(self.counts[0])
        return size / trained if trained else 0.0

    def mark_used(self) -> None:
        for slot, used in zip(self.replica.arena.slots, self.used, strict=True):
            slot.used = used  # an unused parameter keeps its residual, since it may get no update

    def launch(self, transport: CompressedTransport, channel: Channel) -> None:
        self.mark_used()
        launch(transport, self.replica.arena, self.parts)
        self._work = channel.all_reduce(self.counts, op="sum", what="who has trained")

    def done(self) -> bool:
        return self._work.done() and all(part.work.done() for part in self.parts)

    def wait(self) -> None:
        wait(self.parts)
        self._work.wait(block=True)

    def _span(self, part: Part) -> torch.Tensor:
        lo = part.span.storage_offset()
        return self.flats[part.bucket.kind or "flags"][lo : lo + part.span.numel()]


class ReduceQueue:
    """The buffers in flight, and a pool of free buffers."""

    replica: Replica  # of all parameters that were ever trainable; set by `allocate`
    transport: CompressedTransport  # likewise

    def __init__(self, tools: Tools, part_bytes: int = PART_BYTES) -> None:
        self._tools, self.channel = tools, tools.open_channel("who trains")
        self._part_bytes = part_bytes
        self.params = list(tools.params)  # never master weights, which some ranks may lack
        self._indices: list[int] | None = None
        self._in_flight: deque[ReduceBuffer] = deque()
        self._free: list[ReduceBuffer] = []

    def __len__(self) -> int:
        return len(self._in_flight)

    def has_new_params(self, allowed: bool = True) -> bool:
        """Return whether `allocate` is due. Ranks that are at different steps cannot allow it."""
        new = self._indices is None or bool(trainable(self._tools.params, self._indices))
        if new and not allowed:
            raise UsageError(
                "parameters were unfrozen while other ranks are at another step: call "
                "opt.synchronize() on all ranks before unfreezing them"
            )
        return new

    def allocate(self) -> None:
        """Extend the layout to all parameters that are trainable."""
        if not self.has_new_params():
            return
        if self._indices is None:
            self.transport, self._indices = self._tools.new_transport(), []
        params = self._tools.params
        self._indices = sorted(self._indices + trainable(params, self._indices))
        self.replica = Replica(params, self._tools.codecs, self._indices, False, self._part_bytes)
        self._free = [ReduceBuffer(self.replica, self.replica.flats, len(params))]

    def snapshot(self) -> None:
        self.allocate()
        self.replica.set_anchors()

    def broadcast_model(self) -> None:
        """Take rank 0's model, to remove the rounding differences between ranks. Collective."""
        small = for_each_large(self.params, self._tools.comm.broadcast)
        broadcast_parameters(dict(enumerate(small)), self._tools.comm)
        self._tools.meter.send(sum(param.nbytes for param in self.params), 1)
        self.replica.set_anchors()

    def acquire(self) -> ReduceBuffer:
        """Return a buffer with arbitrary contents."""
        if self._free:
            return self._free.pop()
        return ReduceBuffer(self.replica, self.replica.arena.new_flats(), len(self._tools.params))

    def release(self, buffer: ReduceBuffer) -> None:
        if buffer.replica is self.replica:
            self._free.append(buffer)

    def send(self, buffer: ReduceBuffer) -> None:
        buffer.launch(self.transport, self.channel)
        self._in_flight.append(buffer)

    def ready(self) -> bool:
        return bool(self._in_flight) and self._in_flight[0].done()

    def receive(self) -> ReduceBuffer:
        buffer = self._in_flight.popleft()
        buffer.wait()
        return buffer


class PipelinedMethod(LocalMethod):
    """The base of Stale, SSP and LASG: each step launches an exchange, with `depth` in flight."""

    def __init__(self, tools: Tools, depth: int) -> None:
        self._tools = tools
        self._depth = depth
        self._queue = ReduceQueue(tools)
        self._steps = 0
        self._trained = False  # in this step; not so after an overflow or without a batch

    def events(self) -> Iterator[Event]:
        self.in_sync = False
        yield SEND
        if self._steps % ROUND_STEPS == 0:
            yield END_ROUND

    def needs_status(self, event: Event) -> bool:
        return (self._steps + 1) % ROUND_STEPS == 0

    def run(self, event: Event, summary: Summary | None) -> None:
        self._steps += 1
        self._exchange(summary)
        self._trained = False

    @abstractmethod
    def _exchange(self, summary: Summary | None) -> None:
        """Launch this step's all-reduce, and apply the results that are due."""

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        while self._queue:
            self._queue.release(self._queue.receive())
        self._steps, self.in_sync = state.get("steps", 0), True


def check_no_feedback(options: object, compressor: CompressorOption) -> None:
    for codec in list_compressors(compressor):
        if codec.feedback:
            raise UsageError(
                f"synchronizer={options!r} with compressor={codec!r}: error feedback needs each "
                "all-reduce to complete before the next is launched; choose compressor='int8', or "
                "synchronizer=Stale(steps=1)"
            )


@torch.no_grad()
def fill(buffer: ReduceBuffer, tensors: Sequence[torch.Tensor | None]) -> None:
    """Copy a tensor into each view of `buffer`; zeros for None."""
    targets, sources = [], []
    for view, tensor in zip(buffer.views, tensors, strict=True):
        if tensor is None:
            view.zero_()
        else:
            targets.append(view)
            sources.append(tensor)
    if targets:
        torch._foreach_copy_(targets, sources)


def fill_gradients(buffer: ReduceBuffer, params: Sequence[torch.Tensor], trained: bool) -> None:
    """Copy this rank's gradients into `buffer`; zeros unless it has `trained` in this step."""
    grads = [params[i].grad if trained else None for i in buffer.replica.indices]
    fill(buffer, [g if g is None or g.layout is torch.strided else g.to_dense() for g in grads])
    buffer.used = [grad is not None for grad in grads]
    counts = [float(trained)] + [0.0] * len(params)
    for i, used in zip(buffer.replica.indices, buffer.used, strict=True):
        counts[1 + i] = float(used)
    buffer.counts.copy_(torch.tensor(counts))


def run_closure(closure: Closure) -> Any:
    """Return the loss that step(closure) would return, without an update."""
    with torch.enable_grad():
        return None if closure is None else closure()


def step_with(
    buffer: ReduceBuffer, factor: float, optimizer: Optimizer, params: Sequence[torch.Tensor]
) -> None:
    """Step with `factor` times the gradients in `buffer`, then restore this rank's `.grad`."""
    own = [param.grad for param in params]
    multiply(buffer.flats, factor)
    for param in params:
        param.grad = None
    used = (buffer.counts[1:] > 0).tolist()
    for i, view in zip(buffer.replica.indices, buffer.views, strict=True):
        if used[i]:
            params[i].grad = view.to(gradient_dtype(params[i]))
    try:
        optimizer.step()
    finally:
        for param, grad in zip(params, own, strict=True):
            param.grad = grad
