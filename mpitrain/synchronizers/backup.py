"""Backup workers: each step averages gradients without waiting for the slowest ranks."""

import time
from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Any, ClassVar, NamedTuple

from mpitrain.config import check_choice
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.asynchronous import delayed_reduce
from mpitrain.synchronizers.asynchronous.background import AsyncMethod, Report
from mpitrain.synchronizers.asynchronous.delayed_reduce import ReduceBuffer, fill_gradients
from mpitrain.synchronizers.inner.optimizer_state import (
    get_hyperparameters,
    override_hyperparameters,
)
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import synchronize_devices
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, EveryStep, Rounds, Step, Tools

MAX_LAG = 8  # steps; a straggler stores the mean of each, so beyond this the others wait
LATE_LIMIT = 2  # a rank that is late this many times in a row gets no grace period


@dataclass(frozen=True)
class Backup:
    """Average gradients in every step, but do not wait for stragglers.

    All ranks apply the same updates, with the hyperparameters of the rank that has called `step()`
    most often. A straggler applies several in one call, which `optimizer.steps` counts: end your
    loop by it. Memory: three times the gradients, and up to 8 more copies on a straggler. Sources:
    Chen et al., Revisiting distributed synchronous SGD (2016), for "drop"; Li et al., Taming
    unbalanced training workloads with partial collective operations (PPoPP 2020).

    Args:
        ranks: How many ranks may be missing from a step.
        grace: How much longer to wait once enough ranks are ready, as a fraction of the step time.
            It does not apply to a rank that was late twice in a row.
        late: "next" counts late gradients in the next step. "drop" discards them, so a rank that is
            always slower contributes nothing.
        start: Initial steps that wait for all ranks.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.Backup(ranks=1))`
    """

    ranks: int = 1
    grace: float = 0.1
    late: str = "next"
    start: int = 0
    replaces_step: ClassVar[bool] = True
    sends_gradients: ClassVar[bool] = True
    own_pace: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, start=0)
        if type(self.ranks) is not int or self.ranks < 1:
            raise checks.option_error(self, "ranks", "give how many may be missing, at least 1")
        checks.in_range(self, grace=(0.0, inf))
        check_choice("late", self.late, ("next", "drop"))

    def check(self, size: int, compressor: CompressorOption) -> None:
        if 1 < size <= self.ranks:
            advice = f"a step needs at least one of the {size} ranks; give at most {size - 1}"
            raise checks.option_error(self, "ranks", advice)

    def rounds(self, tools: Tools) -> Rounds:
        checks.dense_optimizer(self, tools.optimizer)
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, PartialAllReduce(tools, self), self.start)


class PendingStep(NamedTuple):
    buffer: ReduceBuffer  # the mean gradients
    factor: float  # corrects for missing ranks; 0 skips the step
    hyperparameters: tuple[float, ...]


class PartialAllReduce(AsyncMethod):
    """A rank submits its gradients to its thread, and applies the means that the thread returns.

    threads      mean 1      mean 2      mean 3      mean 4
    fast ranks   1: step     2: step     3: step     4: step
    slow rank                            1: step step step      its gradients are in mean 3
    """

    def __init__(self, tools: Tools, options: Backup) -> None:
        super().__init__(tools)
        self._options = options
        # Shared with the thread:
        self._submitted: ReduceBuffer | None = None
        self._missed = False  # whether a step went ahead without `_submitted`
        self._hyperparameters = get_hyperparameters(tools.optimizer)
        self._means: deque[PendingStep] = deque()
        self._quorum_time = 0.0  # when enough ranks were ready; 0 until then
        self._on_time = True  # whether this rank was in the last mean
        self._late_streak = 0
        self._step_seconds, self._last_mean_time = 0.0, time.monotonic()

    def snapshot(self) -> None:
        self._queue.allocate()

    def update(self, step: Step, closure: Closure) -> Any:
        self._trained = True
        return delayed_reduce.run_closure(closure)

    def _submit(self) -> None:
        if self._queue.has_new_params(allowed=self.in_sync):
            self._queue.allocate()
        self.in_sync = False
        with self._lock:
            buffer = self._queue.acquire()
        fill_gradients(buffer, self._tools.params, self._trained)
        synchronize_devices(buffer.replica)
        with self._lock:
            self._calls += 1
            self._hyperparameters = get_hyperparameters(self._tools.optimizer)
            self._submitted, self._missed = buffer, False
            if self._means:
                self._mark_late()
        self.background.wake_thread()
        self.background.start()  # not earlier: all wait for the first report, which must be ready
        self.background.wait(lambda: self._submitted is None and not self._means)

    def _consume(self) -> None:
        optimizer, params = self._tools.optimizer, self._tools.params
        while self._means:
            buffer, factor, hyperparameters = self._means[0]
            if factor:
                with override_hyperparameters(optimizer, hyperparameters):
                    delayed_reduce.step_with(buffer, factor, optimizer, params)
                synchronize_devices(buffer.replica)
            with self._lock:
                self._means.popleft()
                self._queue.release(buffer)
                self.background.steps += bool(factor)
                self._lock.notify_all()

    def _mark_late(self) -> None:
        """The caller holds the lock. Dropped gradients stay submitted, so that the rank rejoins."""
        self.background.late += not self._missed
        self._missed = True
        if self._options.late == "drop" and self._submitted is not None:
            fill_gradients(self._submitted, self._tools.params, False)

    def _readiness(self) -> tuple[bool, bool, bool]:
        timed = self._quorum_time and self._step_seconds
        waited = time.monotonic() - self._quorum_time if timed else -1.0
        grace_over = waited >= self._options.grace * self._step_seconds
        awaited = self._on_time and self._late_streak < LATE_LIMIT
        return self._submitted is not None, grace_over, awaited

    def _serve(self, own: Report, total: Report) -> bool:
        if not total.pending or total.missing > self._options.ranks:
            return False
        if total.awaited and not total.urgent:
            self._quorum_time = self._quorum_time or time.monotonic()
            return False
        if own.pending:
            self._late_streak = 0 if self._on_time else self._late_streak + 1
        self._quorum_time, self._on_time = 0.0, bool(own.pending)
        self._reduce(bool(own.pending), total.active)
        return True

    def _leader_hyperparameters(self, included: bool) -> tuple[float, ...]:
        """Return those of the included rank that has made the most steps. Collective."""
        status, own = self.background.status, self._hyperparameters
        steps = status.tagged(self._calls) if included else -1.0
        leads = status.all_reduce([steps], "max", "leader") == [steps]
        values = own if leads else [0.0] * len(own)
        return tuple(status.all_reduce(values, "sum", "hyperparameters")) if own else ()

    def _reduce(self, included: bool, active: float) -> None:
        size = self._tools.comm.size
        with self._lock:
            self._lock.wait_for(lambda: len(self._means) < MAX_LAG)
            buffer = self._submitted if included else self._queue.acquire()
        assert buffer is not None
        if not included:
            fill_gradients(buffer, self._tools.params, False)
        self._queue.send(buffer)
        hyperparameters = self._leader_hyperparameters(included)  # while the gradients are sent
        self._queue.receive()
        trained = float(buffer.counts[0])
        # A rank that is alone because the others wait to synchronize must not get their weight.
        factor = size / max(trained, min(active, size - self._options.ranks)) if trained else 0.0
        now = time.monotonic()
        with self._lock:
            # The estimate at most doubles, so that a pause does not count as a step.
            self._step_seconds = min(now - self._last_mean_time, 2 * self._step_seconds or inf)
            self._last_mean_time = now
            self._means.append(PendingStep(buffer, factor, hyperparameters))
            if included:
                self._submitted = None
            elif self._submitted is not None:
                self._mark_late()
            self.background.wake_rank()
