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
from functools import partial
from typing import Any

from mpitrain.errors import PeerFailed
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.requests import TICK, RequestReader

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)  # sent by a batch system before the time limit
DEFER_SECONDS = 1.0  # how long a signal waits for the main thread to return from a collective
RELEASE_SECONDS = 3.0  # how long collectives may continue after another rank has stopped
_engines: weakref.WeakSet[Any] = weakref.WeakSet()


class Polling:
    """Whether this process reads the request to stop. If it does, it gets no signals."""

    def __init__(self) -> None:
        self.possible = False  # it has a DistributedOptimizer, and may poll only once an epoch
        self.active = False  # it has read `stop_requested`, or made an Ending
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


class Forwarder:
    """A thread that sends this process the signals recorded in `run_dir`, for `size` ranks."""

    def __init__(self, run_dir: str, size: int) -> None:
        self.sent = False  # whether the program has got a signal
        self._run_dir = run_dir
        self._size = size
        self._reader = RequestReader(run_dir, launch.identity().rank, period(size))
        self._reading = threading.Lock()
        self._done: set[tuple[int | None, int]] = set()  # the arguments of `_deliver`, once sent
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
            with self._reading:
                request = None if self._closed.is_set() else self._reader.read(self._watchdog())
            if request is None:
                continue
            implied = signal.SIGUSR1 if request.verdict == outcome.REQUEUE else signal.SIGTERM
            received = request.signals
            for index, number in enumerate(received) if received else [(None, implied)]:
                if (index, number) not in self._done:
                    self._deliver(index, number, max(request.due, time.time()))
            self._release_waits(request.left)
        self._reader.release()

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

    def _deliver(self, index: int | None, number: int, due: float) -> None:
        """Send one request. Without a handler it stays pending: the program may install one.

        `index` counts the signals that the launcher has received; None is a request by file.
        """
        if _choose_signal(number) is not None:
            outcome.note(self._run_dir, outcome.HEEDED, outcome.SIGNALLED)
            if self._send(number, due):
                self._done.add((index, number))
        elif (
            index is not None
            and number not in WARNINGS
            and signal.getsignal(number) == signal.SIG_DFL
            and not self._closed.wait(max(due - time.time(), 0.0))
            and not (polling.possible or polling.active)
        ):
            # The launcher ends the job, unless another rank has recorded that it has a handler.
            outcome.note(self._run_dir, outcome.HEEDED, outcome.UNHANDLED)

    def _send(self, number: int, due: float) -> bool:
        """Send the signal at `due`, between two collectives; return whether it was sent.

        Inside one, a handler that communicates would wait for its own thread. A long wait is
        interrupted nevertheless: the rank that it waits for may have stopped. Each collective
        checks the time before it starts, because this thread may be scheduled late, when the
        handlers of other ranks already communicate.
        """
        seats = [engine.seat for engine in list(_engines)]
        main = threading.main_thread().ident
        sending = threading.RLock()
        signals: list[int | None] = []  # once decided: the signal, or None for no handler

        def attempt() -> None:
            if signals or not sending.acquire(blocking=False):
                return
            try:
                chosen = None if self._closed.is_set() else _choose_signal(number)
                self.sent = self.sent or chosen is not None
                defers = chosen and signal.getsignal(chosen) is not signal.default_int_handler
                inside = defers and any(seat.is_inside(main) for seat in seats)
                if not signals and not (inside and time.time() < due + DEFER_SECONDS):
                    signals.append(chosen)
                    if chosen is not None:
                        os.kill(os.getpid(), chosen)
            finally:
                sending.release()

        def before_collective(seat: Any) -> None:
            if time.time() >= due:
                with sending:  # the other thread may be about to send
                    attempt()
            if not signals:
                seat.put_off.append(partial(before_collective, seat))

        for seat in seats:
            seat.put_off.append(partial(before_collective, seat))
        while not signals and not self._closed.wait(max(due - time.time(), 0.001)):
            attempt()
        return any(signals)
