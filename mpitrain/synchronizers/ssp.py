"""Stale synchronous parallel: a rank may be a bounded number of steps ahead of the slowest."""

import time
from collections import deque
from dataclasses import dataclass
from typing import Any, ClassVar

from mpitrain.synchronizers import checks
from mpitrain.synchronizers.asynchronous.delayed_reduce import (
    PipelinedMethod,
    check_no_feedback,
    fill,
)
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import Flats, clone
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, EveryStep, Rounds, Step, Tools


@dataclass(frozen=True)
class SSP:
    """Let ranks run a few steps ahead of the slowest, to absorb transient stragglers.

    A rank applies its own update at once, and the mean update of a step when all ranks have made
    it. Results depend on timing. A rank that is always slower still holds up the others. Memory:
    `3 + 2 * bound` times the parameters. Source: Ho et al., More effective distributed ML via a
    stale synchronous parallel parameter server (NIPS 2013); all-reduces replace the server.

    Args:
        bound: The most steps that a rank may be ahead.
        start: Initial steps that average gradients.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.SSP(bound=3))`
    """

    bound: int = 3
    start: int = 0
    replaces_step: ClassVar[bool] = True
    waits_for_all_ranks: ClassVar[bool] = False

    def __post_init__(self) -> None:
        checks.steps(self, bound=0, start=0)

    def check(self, size: int, compressor: CompressorOption) -> None:
        if self.bound:
            check_no_feedback(self, compressor)

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, BoundedStaleness(tools, self.bound), self.start)


class BoundedStaleness(PipelinedMethod):
    """The anchors hold the model: all completed mean updates, plus 1/size of own later updates."""

    writes_weights = True

    def __init__(self, tools: Tools, bound: int) -> None:
        super().__init__(tools, bound)
        self._own_updates: deque[Flats] = deque()  # of the all-reduces in flight

    def snapshot(self) -> None:
        self._queue.snapshot()

    def update(self, step: Step, closure: Closure) -> Any:
        self._add_new_params()
        self._trained = True
        return step(closure)

    def _exchange(self, summary: Summary | None) -> None:
        start = time.perf_counter()
        self._add_new_params()
        buffer, replica = self._queue.acquire(), self._queue.replica
        fill(buffer, replica.params)
        for kind, flat in buffer.flats.items():
            flat.sub_(replica.anchors[kind])
            replica.anchors[kind].add_(flat, alpha=1 / self._tools.comm.size)
        self._own_updates.append(clone(buffer.flats))
        buffer.set_count(self._trained)
        self._queue.send(buffer)
        self._apply_means(self._depth)
        self.exchange_seconds = time.perf_counter() - start

    def finish(self, summary: Summary) -> None:
        self._apply_means(0)
        self._queue.broadcast_model()
        self.in_sync = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._own_updates.clear()

    def _add_new_params(self) -> None:
        """Launches nothing, so ranks may call it at different points of the same step."""
        if self._queue.has_new_params():
            self._apply_means(0)
            self.snapshot()

    def _apply_means(self, max_in_flight: int) -> None:
        queue, size = self._queue, self._tools.comm.size
        while len(queue) > max_in_flight or queue.ready():
            buffer = queue.receive()
            own = self._own_updates.popleft()
            for kind, anchor in queue.replica.anchors.items():
                anchor.add_(buffer.flats[kind], alpha=buffer.correction(size))
                anchor.sub_(own[kind], alpha=1 / size)
            queue.release(buffer)
        queue.replica.reset_to_anchors()
