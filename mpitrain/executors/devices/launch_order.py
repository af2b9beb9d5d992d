"""Launches NCCL collectives in one order on all ranks, which they agree on over MPI.

NCCL matches collectives by their order. Our channels have no common order: a rank with an unused
parameter submits a bucket after a batch norm, and the others before it. So each collective is
preceded by short all-reduces in host memory, on its own channel:

    1. arrival   all ranks have submitted it, and their calls are equal
    2. vote      each rank promises to launch nothing else first; repeated until all do

A rank has at most one open promise, so no two ranks launch two collectives in opposite orders, not
even on different communicators. It votes for the arrived collective with the lowest key, so the
lowest of the whole job wins in the end. Arrival cannot serve as a vote, because a promise for a
collective that some rank has not submitted could block the one that this rank waits for.

A wait therefore blocks the host until the other hosts have called, but never for a GPU. A missing
rank is found in MPI, where the watchdog names it, and no kernel spins for it meanwhile.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy

from mpitrain.errors import Broken, Disagreement
from mpitrain.executors.devices.crossing import POLL, Delivered
from mpitrain.executors.engine.lane import Work
from mpitrain.executors.runners.spans import Span, span_of
from mpitrain.utils import run_clock

Key = tuple[str, int]  # the channel's name and the sequence number, equal on all ranks


class NcclCall(NamedTuple):
    """What to launch. `run(group, *tensors)` enqueues it on the current stream."""

    run: Callable[..., object]
    digest: int = 0  # of the arguments that the call's name leaves out


class LaunchOrder:
    """One rank's votes. Only the thread that drives the engine uses it."""

    def __init__(self) -> None:
        self._arrived: set[Key] = set()
        self._promised: Key | None = None

    def vote(self, key: Key) -> bool:
        """Return whether this rank promises to launch `key` next. All ranks have submitted it."""
        self._arrived.add(key)
        if self._promised is None and key == min(self._arrived):
            self._promised = key
        return self._promised == key

    def close_vote(self, key: Key, won: bool) -> None:
        if self._promised == key:
            self._promised = None
        if won:
            self._arrived.remove(key)


class NcclOperation(Delivered):
    """An entry of a channel, like `Operation`. For the engine it ends when it is launched."""

    alone = True  # its all-reduces share one tag
    held = False
    host_driven = False
    plan = SimpleNamespace(algorithm="nccl")  # for the trace

    def __init__(
        self, work: Work, call: NcclCall, all_reduce_max: Callable[[Span], Any], *operands: Span
    ) -> None:
        super().__init__(work, operands[0].device)
        self._engine, self._nccl = work.lane.engine, work.lane.engine.nccl
        self._enqueue, self._digest = call
        self._tensors = [operand.owner for operand in operands]
        self._produced = self.device.record()
        self._flags = numpy.zeros(3, numpy.int64)  # digest, -digest, veto
        span = span_of(self._flags, "all_reduce")
        self._all_reduce: Any = all_reduce_max(span).operation(work, span, self._flags)
        self._key: Key | None = None  # set once all ranks have arrived
        self._reducing = False
        # For error messages: unlike `work`, it keeps no tensor alive.
        self.label = Work(self._engine, work.lane, work.what, call=work.call)

    def start(self, runner: object) -> list[object]:
        if not self._reducing:
            veto = self._key is None or not self._nccl.order.vote(self._key)
            self._flags[:] = self._digest, -self._digest, veto
            self._reducing = True
        runs: list[object] = self._all_reduce.start(runner)
        self.run = self._all_reduce.run
        return runs

    def end(self, run: object) -> bool:
        if not self._all_reduce.end(run):
            return False
        self._reducing, self.run = False, None
        highest, negated_lowest, veto = self._flags.tolist()
        if highest != -negated_lowest:
            raise self._disagreement()
        self._key = self.work.lane.name, self.work.place
        self._nccl.order.close_vote(self._key, won=not veto)
        if not veto:
            self.label.place = self.work.place
            self._nccl.launch(self)
        return not veto

    def enqueue(self, group: object) -> None:
        """Enqueue the collective on a side stream, after the kernels that produce its operands."""
        self.event = self.device.compute(
            lambda *tensors: self._enqueue(group, *tensors), self._tensors, self._produced
        )

    def completed(self) -> bool:
        """Return whether it has completed on the GPU. Never raises."""
        with contextlib.suppress(Broken):
            return self.event is not None and bool(self.arrived())
        return False

    def leave(self) -> None:
        super().leave()
        self._tensors, self._all_reduce = [], None

    def order(self) -> None:
        self._raise_if_aborted()
        super().order()

    def block(self, seconds: float) -> None:
        deadline = run_clock.now() + seconds
        while self._engine.broken is None and not self.arrived():
            if run_clock.now() >= deadline:
                self._nccl.time_out(self, seconds)
            time.sleep(POLL)
        self._raise_if_aborted()

    def _raise_if_aborted(self) -> None:
        """An aborted kernel completes its event too, but leaves no valid result."""
        if self._engine.broken is not None:
            raise self._engine.broken

    def _disagreement(self) -> Disagreement:
        error = self._engine.witness.failure(self.work, "the ranks' calls differ")
        if isinstance(error, Disagreement):  # the watchdog has found the ranks
            return error
        return Disagreement(f"{error}; give {self.work.call} the same arguments on all ranks")
