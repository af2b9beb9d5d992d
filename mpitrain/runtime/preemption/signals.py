"""Delivers a request to stop as a signal to programs that do not poll for it.

The launcher and the batch scripts only write files into the run directory. A thread in each rank
turns them into signals, which works on any node and with any mpiexec. The mpiexecs' own forwarding
is unsuitable: it also hits DataLoader workers, and a SIGTERM is followed by SIGKILL in seconds.
"""

import os
import signal
import threading
import time
import weakref
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

from mpitrain.errors import PeerFailed
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.requests import TICK, RequestReader, StopRequest
from mpitrain.utils import gpu_threads

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)  # sent by a batch system before the time limit
DEFER_SECONDS = 1.0  # how long a signal waits for the main thread to return from a collective
RELEASE_SECONDS = 3.0  # how long collectives may continue after another rank has stopped
_engines: weakref.WeakSet[Any] = weakref.WeakSet()


class Polling:
    """Whether this process reads the request to stop. If it does, it gets no signals."""

    def __init__(self) -> None:
        self.possible = False  # it has a DistributedOptimizer, and may poll only once an epoch
        self.active = False  # it has read `stop_requested`, or made an Ending
        self.requested = False  # a signal or the clock has asked this rank to stop
        self.stopping = False  # it has been told to stop
        self._recorded = False

    def read(self, stop: bool) -> bool:
        """Record that the program reads the flag `stop`, and return it."""
        self.active = True
        if stop and not self._recorded and launch.launched():
            self._recorded = True
            outcome.note(launch.launched(), outcome.HEEDED, outcome.POLLED)
        return stop


polling = Polling()


def is_stopping() -> bool:
    """Return whether a stop was requested. A program may poll late or never; the launcher knows."""
    run_dir = launch.launched()
    return polling.requested or polling.stopping or bool(run_dir and outcome.asked(run_dir))


def watch_engine(engine: Any) -> None:
    """Register a progress engine in whose calls the program may be waiting."""
    _engines.add(engine)


def period(size: int) -> float:
    """Return the seconds between checks of the run directory, which `size` ranks share."""
    return min(2.0, max(0.25, size / 1000))


def _choose_signal(number: int) -> int | None:
    """Return the signal to send for a request by signal `number`, None if it has no handler."""
    for candidate in (number, signal.SIGTERM) if number in WARNINGS else (number,):
        handler = signal.getsignal(candidate)
        if callable(handler) and not (handler is signal.default_int_handler and polling.possible):
            return None if polling.active else candidate  # read last: Ending sets it first
    return None


class _RequestedSignal(NamedTuple):
    """A signal that a request to stop asks for. Each is sent once."""

    position: int | None  # among the signals that the launcher has received; None: asked by file
    number: int


def _requested_signals(request: StopRequest) -> list[_RequestedSignal]:
    """Return the signals that the launcher has received, or else the one that `request` implies."""
    if request.signals:
        return [_RequestedSignal(i, number) for i, number in enumerate(request.signals)]
    implied = signal.SIGUSR1 if request.verdict == outcome.REQUEUE else signal.SIGTERM
    return [_RequestedSignal(position=None, number=implied)]


def _would_kill(requested: _RequestedSignal) -> bool:
    """Return whether the launcher got this signal, as no warning, and its action is the default."""
    if requested.position is None or requested.number in WARNINGS:
        return False
    return signal.getsignal(requested.number) == signal.SIG_DFL


class Forwarder:
    """A thread that sends this process the signals recorded in `run_dir`, for `size` ranks."""

    def __init__(self, run_dir: str, size: int) -> None:
        self.sent = False  # whether the program has got a signal
        self._run_dir = run_dir
        self._size = size
        self._reader = RequestReader(run_dir, launch.identity().rank, period(size))
        self._reading = threading.Lock()
        self._delivered: set[_RequestedSignal] = set()
        self._waited = 0.0  # consecutive seconds in collectives after a rank has stopped
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="mpitrain signals", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        # A file server that hangs must not keep the program from ending.
        if self._run_dir and self._reading.acquire(timeout=DEFER_SECONDS):
            self._reader.remove()
            self._reading.release()

    def _watch(self) -> None:
        while not self._closed.wait(TICK) and not polling.active:
            gpu_threads.bind()  # the garbage collector may free GPU objects in any thread
            request = self._read_request()
            if request is None:
                continue
            for requested in _requested_signals(request):
                if requested not in self._delivered:
                    self._deliver(requested, due=max(request.due, time.time()))
            self._release_waits(request.left)
        self._reader.release()

    def _read_request(self) -> StopRequest | None:
        with self._reading:
            if self._closed.is_set():  # a read would put back what `close` removes
                return None
            return self._reader.read(self._watchdog())

    def _watchdog(self) -> Any:
        """Return a watchdog that can wake all nodes of the job, or None."""
        watches = [engine.witness for engine in list(_engines) if engine.witness is not None]
        return next((one for one in watches if one.can_wake and one.size == self._size), None)

    def _release_waits(self, left: str) -> None:
        """Fail collectives that wait for a rank that has stopped, as gloo's closed sockets do.

        Until then no handler can run in a rank whose backward waits in DDP's C++ code.
        """
        busy = [engine for engine in list(_engines) if engine.seat.busy()]
        self._waited = self._waited + TICK if busy and left else 0.0
        if self._waited > RELEASE_SECONDS:
            for engine in busy:
                engine.verdict = engine.verdict or PeerFailed(left)

    def _deliver(self, requested: _RequestedSignal, due: float) -> None:
        """Send one signal. Without a handler it stays pending: the program may install one."""
        if _choose_signal(requested.number) is not None:
            outcome.note(self._run_dir, outcome.HEEDED, outcome.SIGNALLED)
            if self._send(requested.number, due):
                self._delivered.add(requested)
        elif _would_kill(requested):
            self._report_unhandled(due)

    def _report_unhandled(self, due: float) -> None:
        """Record at `due` that this rank has no handler, unless it has ended or may poll by then.

        The launcher then ends the job, unless another rank has recorded that it has a handler.
        """
        if self._closed.wait(max(due - time.time(), 0.0)):
            return
        if polling.possible or polling.active:
            return
        outcome.note(self._run_dir, outcome.HEEDED, outcome.UNHANDLED)

    def _send(self, number: int, due: float) -> bool:
        """Send the signal at `due`, between two collectives; return whether it was sent."""
        delivery = _Delivery(self, number=number, due=due, closed=self._closed)
        delivery.attach_to_engines()
        while delivery.state is _DeliveryState.PENDING:
            if self._closed.wait(max(due - time.time(), 0.001)):
                break
            delivery.attempt()
        return delivery.state is _DeliveryState.SENT


class _DeliveryState(Enum):
    PENDING = auto()
    SENT = auto()
    DROPPED = auto()  # the forwarder is closed, the handler is gone, or the program polls


class _Delivery:
    """One signal, which the first thread to find it due sends, between two collectives.

    Inside one, a handler that communicates would wait for its own thread. A long wait is
    interrupted nevertheless: the rank that it waits for may have stopped. Each collective checks
    the time before it starts, because the forwarder's thread may be scheduled late, when the
    handlers of other ranks already communicate.
    """

    def __init__(
        self, forwarder: Forwarder, *, number: int, due: float, closed: threading.Event
    ) -> None:
        self.state = _DeliveryState.PENDING
        self._forwarder = forwarder
        self._number = number
        self._due = due
        self._closed = closed
        self._seats = [engine.seat for engine in list(_engines)]
        self._main_thread = threading.main_thread().ident
        self._sending = threading.RLock()

    def attach_to_engines(self) -> None:
        """Have each engine check the time before its collectives, while the signal is pending."""
        for seat in self._seats:
            seat.put_off.append(partial(self._before_collective, seat))

    def _before_collective(self, seat: Any) -> None:
        if time.time() >= self._due:
            with self._sending:  # the other thread may be about to send
                self.attempt()
        if self.state is _DeliveryState.PENDING:
            seat.put_off.append(partial(self._before_collective, seat))

    def attempt(self) -> None:
        """Send, drop or defer the signal, unless another thread is at it. Call it once due."""
        if self.state is not _DeliveryState.PENDING:
            return
        if not self._sending.acquire(blocking=False):
            return
        try:
            self._decide()
        finally:
            self._sending.release()

    def _decide(self) -> None:
        chosen = None if self._closed.is_set() else _choose_signal(self._number)
        if chosen is not None:
            self._forwarder.sent = True
        is_unsafe = chosen is not None and self._would_interrupt_collective(chosen)
        if self.state is not _DeliveryState.PENDING:
            return  # decided since `attempt` looked
        if chosen is None:
            self.state = _DeliveryState.DROPPED
            return
        if is_unsafe and time.time() < self._due + DEFER_SECONDS:
            return
        self.state = _DeliveryState.SENT  # first, as the handler may run at once, and communicate
        os.kill(os.getpid(), chosen)

    def _would_interrupt_collective(self, number: int) -> bool:
        """Return whether a handler that may communicate would run inside a collective."""
        if signal.getsignal(number) is signal.default_int_handler:
            return False
        return any(seat.is_inside(self._main_thread) for seat in self._seats)
