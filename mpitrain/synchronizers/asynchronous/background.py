"""A thread that communicates for its rank while the rank computes, so that others need not wait.

    rank      compute .......... submit   compute .......... submit
    thread    poll  poll  poll  poll SERVE  poll  poll  poll  poll SERVE

In each poll the threads of all ranks add up a short report. They get the same sums, so they agree
on when to serve, whether or not their own rank is ready. They stop before the ranks synchronize.
"""

import threading
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch

from mpitrain.runtime.exit_hooks import on_shutdown
from mpitrain.synchronizers.asynchronous.delayed_reduce import ReduceQueue
from mpitrain.synchronizers.inner.optimizer_state import sync_schedulers
from mpitrain.synchronizers.local_steps.events import END_ROUND, Event
from mpitrain.synchronizers.local_steps.local_base import LocalMethod
from mpitrain.synchronizers.local_steps.rank_status import StatusExchange, Summary
from mpitrain.synchronizers.local_steps.replica import PART_BYTES
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils import cpu_share, gpu_threads

ROUND_STEPS = 64  # of the fastest rank between two control all-reduces
TRAINING, WAITING, DONE = range(3)  # phases of a rank; DONE: out of batches
MIN_POLL, MAX_POLL, MAX_PAUSE = 0.0005, 0.02, 0.2  # seconds between polls, and after serving
POLL_FRACTION, PAUSE_FRACTION = 0.02, 0.5  # the same, of the time between the last two serves


class Report(NamedTuple):
    """The state of a rank, as flags and a count. A poll returns their sums over all ranks."""

    active: float  # it has batches
    training: float  # it does not wait to synchronize
    pending: float  # the number of its submissions that are not sent yet
    missing: float  # it trains and has none
    end_round: float  # it has made ROUND_STEPS steps, or a save or a stop is requested
    urgent: float  # it wants to serve without the missing ranks
    awaited: float  # it is missing, and gets a grace period


class BackgroundThread:
    """The thread of a rank. The callbacks are the methods of `AsyncMethod` with the same names."""

    def __init__(
        self,
        tools: Tools,
        report: Callable[[int], Report],
        serve: Callable[[Report, Report], bool],
        consume: Callable[[], None],
    ) -> None:
        self.lock = threading.Condition()  # guards what the rank and the thread share
        self.round_due = False
        self.steps = 0  # of the model since `pop_steps`
        self.late = 0  # submissions that came too late
        self.status = StatusExchange(tools.open_channel("clerks"), tools.comm.rank, tools.comm.size)
        self._arrivals = tools.open_channel("arrivals")
        self._report, self._serve, self._consume = report, serve, consume
        self._phase = TRAINING
        self._poll_now = threading.Event()
        self._notified = False  # under `lock`
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        self._interval = 0.0  # estimated seconds between two serves
        on_shutdown(weakref.WeakMethod(self._shutdown))

    def pop_steps(self) -> int:
        """Return the steps that the model has made since the last call."""
        with self.lock:
            steps, self.steps = self.steps, 0
        return steps

    def start(self) -> threading.Thread:
        """Start the thread unless it is running. All ranks must call it."""
        if (thread := self._thread) is None:
            self._phase, self.round_due = TRAINING, False
            run = gpu_threads.inherit(self._run)
            thread = threading.Thread(target=run, name="mpitrain synchronizer", daemon=True)
            self._thread = thread
            thread.start()
        return thread

    def wake_thread(self) -> None:
        self._poll_now.set()

    def wake_rank(self) -> None:
        """Make `wait` check again. The caller holds `lock`."""
        self._notified = True
        self.lock.notify_all()

    def wait(self, predicate: Callable[[], bool]) -> None:
        """Consume results until `predicate()` holds under `lock`; raise the thread's error."""
        while True:
            with self.lock:
                self._notified = False
            self._consume()
            with self.lock:
                if self._error is not None:
                    raise self._error
                if predicate():
                    return
                self.lock.wait_for(lambda: self._notified)  # may have been set during `_consume`

    def stop(self, done: bool) -> None:
        """Wait until the threads of all ranks end. `done`: this rank is out of batches."""
        thread = self.start()
        # In flight until the last rank calls this, so that the watchdog notices a missing rank.
        arrived = self._arrivals.all_reduce(torch.zeros(1, device="cpu"), what="final barrier")
        with self.lock:
            self._phase = DONE if done else WAITING
        self.wake_thread()
        self.wait(lambda: self._thread is None)
        arrived.wait()
        thread.join()
        self._consume()

    def _shutdown(self) -> None:
        if self._thread is not None and self._error is None:  # the other ranks still need it
            self.stop(done=True)

    @cpu_share.all_cores()
    def _run(self) -> None:
        try:
            self._poll_until_stopped()
        except BaseException as error:  # raised by `wait`
            self._error = error
        with self.lock:
            if self._error is None:
                self._thread = None
            self.wake_rank()

    def _poll_until_stopped(self) -> None:
        last_served = time.monotonic()
        while True:
            self._poll_now.clear()
            with self.lock:
                own = self._report(self._phase)
            total = Report._make(self.status.all_reduce(own, "sum", "status poll"))
            if not (training_ranks(total) or total.pending):
                return
            if total.end_round:
                self.round_due = True
            if self._serve(own, total):
                now = time.monotonic()
                elapsed, last_served = now - last_served, now
                # The estimate grows slowly, so that a late serve does not delay the next.
                self._interval = min(elapsed, 1.2 * self._interval or elapsed)
                if self._phase == TRAINING:
                    self._poll_now.wait(min(PAUSE_FRACTION * self._interval, MAX_PAUSE))
            else:  # ranks that have submitted poll often, to notice the last rank at once
                pause = min(max(POLL_FRACTION * self._interval, MIN_POLL), MAX_POLL)
                self._poll_now.wait(MIN_POLL if own.pending else pause)


class AsyncMethod(LocalMethod):
    """The base of ASP and Backup: ranks step at their own speed, and threads communicate."""

    background: BackgroundThread

    def __init__(self, tools: Tools, part_bytes: int = PART_BYTES) -> None:
        self.background = BackgroundThread(tools, self._report, self._serve, self._consume)
        self._tools, self._lock = tools, self.background.lock
        self._queue = ReduceQueue(tools, part_bytes)
        self._calls = 0  # of step() on this rank
        self._round_start = 0  # `_calls` when this rank last waited for all others
        self._trained = False  # in this step; not so after an overflow

    def events(self) -> Iterable[Event]:
        start = time.perf_counter()
        self._submit()
        self._trained = False
        self.exchange_seconds = time.perf_counter() - start
        return [END_ROUND] if self.background.round_due else []

    def finish(self, summary: Summary) -> None:
        sync_schedulers(self._tools, summary)
        self._calls = self._round_start = summary.max_steps
        self.in_sync = True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not self.in_sync:
            self.background.stop(done=False)
        self.in_sync = True

    def _report(self, phase: int) -> Report:
        """Return this rank's report. Runs in the thread, under the lock."""
        control = self._tools.comm.control
        pending, urgent, awaited = self._readiness()
        training = phase == TRAINING
        missing = training and not pending
        end_round = self._calls - self._round_start >= ROUND_STEPS or control.stop or control.save
        if not training:
            self._round_start = self._calls
        flags = phase != DONE, training, pending, missing, end_round, urgent, missing and awaited
        return Report._make(map(float, flags))

    @abstractmethod
    def _submit(self) -> None:
        """Pass the result of this step to the thread, and wait until the rank may continue."""

    @abstractmethod
    def _readiness(self) -> tuple[int, bool, bool]:
        """Return `pending`, `urgent` and `awaited` of `Report`. Runs under the lock."""

    @abstractmethod
    def _serve(self, own: Report, total: Report) -> bool:
        """Run the all-reduce if it is due, and return whether it was. Runs in the thread."""

    def _consume(self) -> None:
        """Apply the thread's results while the rank waits."""


def training_ranks(total: Report) -> int:
    return int(total.training)
