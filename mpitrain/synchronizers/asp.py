"""Asynchronous parallel SGD: every rank trains at its own speed."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.asynchronous.background import AsyncMethod, Report
from mpitrain.synchronizers.asynchronous.parameter_server import ParameterServers
from mpitrain.synchronizers.asynchronous.update_buffer import BufferPart, buffer_parts, part_bytes
from mpitrain.synchronizers.inner.master_weights import on_master_weights
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import synchronize_devices, wait
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, EveryStep, Rounds, Step, Tools

SEND_AFTER = 2  # this many updates of a rank are sent even if other ranks have none


@dataclass(frozen=True)
class ASP:
    """Let each rank train at its own speed on the newest available model.

    A background thread on each rank serves a shard of the model: it sums the updates of all ranks
    and distributes the result. With n ranks an update has the weight 1/n, so learning rates carry
    over; it has less if it is more than n - 1 updates stale. `optimizer.steps` counts every n
    updates as a step: end your loop by it. Results depend on timing. Memory: a little more than
    twice the parameters. Sources: Dean et al., Large scale distributed deep networks (NIPS 2012);
    Zhang et al., Staleness-aware async-SGD (IJCAI 2016); Zheng et al., DC-ASGD (ICML 2017).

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
    replaces_step: ClassVar[bool] = True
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

    writes_weights = True

    def __init__(self, tools: Tools, options: ASP) -> None:
        super().__init__(tools, part_bytes(tools.params))
        self._options = options
        self._servers = ParameterServers(tools, options.servers) if options.servers else None
        # Under the lock:
        self._parts: list[BufferPart] = []
        self._outgoing_count = 0  # this rank's updates that are not sent yet
        self._incoming_count = 0  # the others' updates that have arrived since the last step
        self._active_ranks = tools.comm.size  # that have batches
        self._remainder = 0  # updates that do not add up to a step yet

    def snapshot(self) -> None:
        self._queue.snapshot()
        self._parts = buffer_parts(self._queue.replica)

    def update(self, step: Step, closure: Closure) -> Any:
        if self._queue.has_new_params(allowed=self.in_sync):
            self.snapshot()
        with on_master_weights(self._tools):
            self._apply_incoming(self._options.compensation if closure is None else 0.0)
        self._trained = True
        return step(closure)

    def finish(self, summary: Summary) -> None:
        self._apply_incoming(0.0)
        self._queue.broadcast_model()
        super().finish(summary)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._parts, self._incoming_count = [], 0

    @torch.no_grad()
    def _apply_incoming(self, compensation: float) -> None:
        for part in self._parts:
            with self._lock:
                if not (updates := part.apply_incoming()):
                    continue
                for i, delta in zip(part.indices, updates, strict=True) if compensation else ():
                    param = self._queue.params[i]
                    if param.grad is not None and param.grad.layout is torch.strided:
                        compensate_delay(param.grad, delta, compensation)
                synchronize_devices(self._queue.replica)

    @torch.no_grad()
    def _submit(self) -> None:
        self.in_sync = False
        self.background.start()
        with self._lock:
            staleness, self._incoming_count = self._incoming_count, 0
            weight = update_weight(self._active_ranks, staleness)
        with on_master_weights(self._tools):
            for part in self._parts:
                with self._lock:
                    part.add_update(weight)
                    synchronize_devices(self._queue.replica)
        with self._lock:
            self._calls += 1
            self._outgoing_count += self._trained
        self.background.wait(lambda: self._outgoing_count < self._options.age)

    def _readiness(self) -> tuple[int, bool, bool]:
        return self._outgoing_count, self._outgoing_count >= SEND_AFTER, False

    @torch.no_grad()
    def _serve(self, own: Report, total: Report) -> bool:
        if not total.pending or total.missing and not total.urgent:
            return False
        with self._lock:  # later updates may be sent too, and are counted in the next exchange
            self._active_ranks = max(1, int(total.active))
            self._outgoing_count -= int(own.pending)
            self.background.wake_rank()
        transport = self._queue.transport
        transport.begin(self._queue.replica.arena, False)
        for part in self._parts:
            self._exchange(part)
        transport.residuals.commit()
        with self._lock:
            self._incoming_count += int(total.pending - own.pending)
            updates = self._remainder + int(total.pending)
            steps, self._remainder = divmod(updates, self._tools.comm.size)
            self.background.steps += steps
        return True

    def _exchange(self, buffer: BufferPart) -> None:
        """Send this rank's updates of one part, and receive those of the others. Collective."""
        part, replica = buffer.part, self._queue.replica
        with self._lock:
            own = buffer.start_sending()
            synchronize_devices(replica)
        if self._servers is None:
            part.work = self._queue.transport.start(part)
            wait([part])
        else:
            self._servers.all_reduce(part)
        part.span.mul_(self._tools.comm.size)
        if own is not None:
            part.span.sub_(own)
        with self._lock:
            buffer.end_sending()
            synchronize_devices(replica)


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
