"""Asynchronous parallel SGD: every rank trains at its own speed."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.background import AsyncMethod, Report
from mpitrain.synchronizers.delayed_reduce import ReduceBuffer, fill, synchronize_devices
from mpitrain.synchronizers.local_base import Closure, LocalRounds, Step
from mpitrain.synchronizers.parameter_server import ParameterServers
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rank_status import Summary
from mpitrain.synchronizers.replica import clone
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools

SEND_AFTER = 2  # this many updates of a rank are sent even if other ranks have none


@dataclass(frozen=True)
class ASP:
    """Let each rank train at its own speed on the newest available model.

    A background thread on each rank serves a shard of the model: it sums the updates of all ranks
    and distributes the result. With n ranks an update has the weight 1/n, so learning rates carry
    over; it has less if it is more than n - 1 updates stale. `optimizer.steps` counts every n
    updates as a step: end your loop by it. Results depend on timing. Memory: up to 6 times the
    parameters. Sources: Dean et al., Large scale distributed deep networks (NIPS 2012); Zhang et
    al., Staleness-aware async-SGD (IJCAI 2016); Zheng et al., DC-ASGD (ICML 2017).

    Args:
        age: A rank waits when this many of its updates are unsent.
        compensation: Corrects a stale gradient to `g + compensation * g * g * (x_now - x_then)`.
            The DC-ASGD paper uses 0.04 and more.
        start: Initial steps that average gradients.
        servers: The number of ranks that serve, spread over the nodes. 0 means all, which is
            fastest if their links are equal.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.ASP(age=8))`
    """

    age: int = 16
    compensation: float = 0.0
    start: int = 0
    servers: int = 0
    own_pace: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, age=1, start=0)
        checks.integer(self, "ranks", servers=0)
        checks.in_range(self, compensation=(0.0, 1e9))

    def check(self, size: int, compressor: CompressorOption) -> None:
        if self.servers > size:
            raise UsageError(f"{self!r} on {size} ranks: servers are ranks; choose at most {size}")
        if self.servers and compressor is not None:
            raise UsageError(
                f"{self!r} with compressor={compressor!r}: compression needs all ranks to serve; "
                "leave out servers"
            )

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, AsyncUpdates(tools, self), self.start)


class AsyncUpdates(AsyncMethod):
    """The anchors hold the model: all exchanged updates, plus own unsent updates, weighted."""

    def __init__(self, tools: Tools, options: ASP) -> None:
        super().__init__(tools)
        self._options = options
        self._servers = ParameterServers(tools, options.servers) if options.servers else None
        self._staleness = 0  # updates of other ranks since the gradients were computed
        # Under the lock:
        self._outgoing: ReduceBuffer | None = None  # the sum of this rank's unsent updates
        self._incoming: ReduceBuffer | None = None  # the sum of the others' unapplied updates
        self._outgoing_count = self._incoming_count = 0
        self._active_ranks = tools.comm.size  # that have batches
        self._remainder = 0  # updates that do not add up to a step yet

    def snapshot(self) -> None:
        self._queue.snapshot()

    def update(self, step: Step, closure: Closure) -> Any:
        if self._queue.has_new_params(allowed=self.in_sync):
            self.snapshot()
        self._apply_incoming(self._options.compensation if closure is None else 0.0)
        self._trained = True
        return step(closure)

    def finish(self, summary: Summary) -> None:
        self._apply_incoming(0.0)
        self._queue.broadcast_model()
        super().finish(summary)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        discard = not self.in_sync
        super().load_state_dict(state)
        if discard:
            self._incoming, self._incoming_count = None, 0

    @torch.no_grad()
    def _apply_incoming(self, compensation: float) -> None:
        with self._lock:
            incoming, self._incoming = self._incoming, None
            self._staleness, self._incoming_count = self._incoming_count, 0
        if incoming is None:
            return
        replica = self._queue.replica
        for kind, anchor in replica.anchors.items():
            anchor.add_(incoming.flats[kind])
        replica.reset_to_anchors()
        if compensation:
            for param, delta in zip(replica.params, incoming.views, strict=True):
                if param.grad is not None and param.grad.layout is torch.strided:
                    compensate_delay(param.grad, delta, compensation)
        synchronize_devices(incoming.replica)
        with self._lock:
            self._queue.release(incoming)

    @torch.no_grad()
    def _submit(self) -> None:
        self.in_sync, replica = False, self._queue.replica
        self.background.start()
        with self._lock:
            buffer = self._queue.acquire()
        fill(buffer, replica.params)
        weight = update_weight(self._active_ranks, self._staleness)
        for kind, anchor in replica.anchors.items():
            buffer.flats[kind].sub_(anchor).mul_(weight)
            anchor.add_(buffer.flats[kind])
        replica.reset_to_anchors()
        synchronize_devices(replica)
        with self._lock:
            self._calls += 1
            self._outgoing_count += self._trained
            self._outgoing = self._accumulate(self._outgoing, buffer)
        self.background.wait(lambda: self._outgoing_count < self._options.age)

    def _accumulate(self, total: ReduceBuffer | None, buffer: ReduceBuffer) -> ReduceBuffer:
        """Add `buffer` to `total`, and release it. The caller holds the lock."""
        if total is None:
            return buffer
        for kind, flat in total.flats.items():
            flat.add_(buffer.flats[kind])
        synchronize_devices(total.replica)
        self._queue.release(buffer)
        return total

    def _readiness(self) -> tuple[bool, bool, bool]:
        return self._outgoing_count > 0, self._outgoing_count >= SEND_AFTER, False

    @torch.no_grad()
    def _serve(self, own: Report, total: Report) -> bool:
        if not total.pending or total.missing and not total.urgent:
            return False
        size = self._tools.comm.size
        with self._lock:
            self._active_ranks = max(1, int(total.active))
            buffer, count = self._outgoing or self._queue.acquire(), self._outgoing_count
            if self._outgoing is None:
                fill(buffer, [None] * len(buffer.views))
            self._outgoing, self._outgoing_count = None, 0
            self.background.wake_rank()
        sent = clone(buffer.flats)
        buffer.set_count(count)
        if self._servers is None:
            self._queue.send(buffer)
            self._queue.receive()
        else:
            self._servers.all_reduce(buffer)
        for kind, flat in buffer.flats.items():
            flat.mul_(size).sub_(sent[kind])
        synchronize_devices(buffer.replica)
        with self._lock:
            updates = int(buffer.counts[0])
            self._incoming_count += updates - count
            self._incoming = self._accumulate(self._incoming, buffer)
            steps, self._remainder = divmod(self._remainder + updates, size)
            self.background.steps += steps
        return True


def update_weight(ranks: int, staleness: int) -> float:
    """Return the weight of an update that has missed `staleness` updates of other ranks.

    >>> update_weight(4, 0), update_weight(4, 3), update_weight(4, 9)
    (0.25, 0.25, 0.1)
    """
    return 1 / max(ranks, staleness + 1)


def compensate_delay(grad: torch.Tensor, delta: torch.Tensor, compensation: float) -> None:
    """Estimate in place the gradient at the model that has since moved by `delta`.

    >>> grad = torch.tensor([2.0])
    >>> compensate_delay(grad, torch.tensor([0.5]), 0.1)
    >>> grad
    tensor([2.2000])
    """
    grad.addcmul_(grad * grad, delta.to(grad.dtype), value=compensation)
