"""Pipe-SGD: each step applies the averaged gradients of an earlier step."""

import time
from dataclasses import dataclass
from typing import Any, ClassVar

from mpitrain.comm.replicas import broadcast_optimizer_state, broadcast_parameters
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.asynchronous import delayed_reduce
from mpitrain.synchronizers.asynchronous.delayed_reduce import PipelinedMethod, ReduceBuffer
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Closure, EveryStep, Rounds, Step, Tools


@dataclass(frozen=True)
class Stale:
    """Step with the mean gradients of an earlier step, to overlap all-reduce and compute.

    All ranks have the same model after each step. The first `steps` steps change nothing; gradients
    in flight are applied by `synchronize()`, a save and the end of `join`. Each step of delay
    lowers the largest stable learning rate. Memory: `steps + 1` more copies of the gradients.
    Source: Li et al., Pipe-SGD (NeurIPS 2018).

    Args:
        steps: The delay. With 1, an all-reduce that takes no longer than a step is hidden. With
            more, a rank may be this many steps ahead of the slowest.
        start: Initial steps that use their own gradients.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.Stale(steps=1))`
    """

    steps: int = 1
    start: int = 0
    replaces_step: ClassVar[bool] = True
    sends_gradients: ClassVar[bool] = True
    waits_for_all_ranks: ClassVar[bool] = False

    def __post_init__(self) -> None:
        checks.steps(self, steps=1, start=0)

    def check(self, size: int, compressor: CompressorOption) -> None:
        if self.steps > 1:
            delayed_reduce.check_no_feedback(self, compressor)

    def rounds(self, tools: Tools) -> Rounds:
        checks.dense_optimizer(self, tools.optimizer)
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, DelayedGradients(tools, self.steps), self.start)


class DelayedGradients(PipelinedMethod):
    """Step n sends gradient n, and applies the mean of step n - depth."""

    replicas_equal = True  # until this rank runs out of batches and skips updates

    def update(self, step: Step, closure: Closure) -> Any:
        self._trained = True
        return delayed_reduce.run_closure(closure)

    def _exchange(self, summary: Summary | None) -> None:
        start, queue = time.perf_counter(), self._queue
        if summary is not None and not summary.own.training:
            self.replicas_equal = False  # it does not know the hyperparameters of the others
        due = queue.receive() if len(queue) == self._depth else None
        if queue:
            queue.transport.next_phase()
        queue.allocate()
        buffer = queue.acquire()
        delayed_reduce.fill_gradients(buffer, self._tools.params, self._trained)
        queue.send(buffer)
        self.exchange_seconds = time.perf_counter() - start
        if due is not None:
            self._apply(due)

    def finish(self, summary: Summary) -> None:
        while self._queue:
            self._apply(self._queue.receive())
        if summary.min_steps < summary.max_steps:  # some ranks have skipped updates
            comm, leader = self._tools.comm, summary.leader
            broadcast_parameters(dict(enumerate(self._tools.params)), comm, leader)
            broadcast_optimizer_state(self._tools.optimizer, comm, leader)
        self.in_sync = self.replicas_equal = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.replicas_equal = True

    def _apply(self, buffer: ReduceBuffer) -> None:
        self._step_with(buffer)
        self._queue.release(buffer)

    def _step_with(self, buffer: ReduceBuffer) -> None:
        factor = buffer.correction(self._tools.comm.size)
        if factor and self.replicas_equal:
            delayed_reduce.step_with(buffer, factor, self._tools.optimizer, self._tools.params)
