"""The signal handler of an `Ending`, which turns a signal into a request to stop."""

import functools
import os
import signal
from collections.abc import Callable
from types import FrameType

from mpitrain.runtime import launch
from mpitrain.runtime.preemption.signals import WARNINGS
from mpitrain.runtime.worker_signals import SIGNALS


class StopHandler:
    """Calls `on_signal`, and then makes way for the previous handler. Creating it installs it.

    It stays in place where one request can arrive twice. It passes the signal on to a previous
    `StopHandler`, and with `chain` also to a handler of the program.
    """

    def __init__(self, number: int, on_signal: Callable[[int], None], chain: bool) -> None:
        self._number = number
        self._on_signal = on_signal
        self._chain = chain
        self._previous = signal.getsignal(number)
        _restore_sigterm_in_children()
        signal.signal(number, self)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._on_signal(number)
        previous = self._previous
        if not _may_repeat(number):
            signal.signal(number, previous)
        if not callable(previous) or previous is signal.default_int_handler:
            return
        if self._chain or isinstance(previous, StopHandler):
            previous(number, frame)

    def restore(self) -> None:
        """Put the previous handler back, unless another one has replaced this."""
        is_installed = signal.getsignal(self._number) is self
        if is_installed:
            signal.signal(self._number, self._previous)


def free_signals() -> list[int]:
    """Return the stop signals, without a SIGUSR1 or SIGUSR2 that the program itself handles."""
    return [number for number in SIGNALS if not (number in WARNINGS and _program_handles(number))]


def _program_handles(number: int) -> bool:
    handler = signal.getsignal(number)
    return callable(handler) and not isinstance(handler, StopHandler)


def _may_repeat(number: int) -> bool:
    """Return whether one request may arrive twice, as from a scheduler and through mpiexec."""
    if not launch.batch_job()[0]:
        return number == signal.SIGTERM and launch.by_torchrun()
    if number != signal.SIGINT:
        return True
    # A second Ctrl-C must end the run. Our launcher sees to that itself.
    return bool(launch.launched()) or launch.unattended_scheduler() == "lsf"


@functools.cache
def _restore_sigterm_in_children() -> None:
    """multiprocessing ends its workers with SIGTERM."""

    def restore() -> None:
        while isinstance(handler := signal.getsignal(signal.SIGTERM), StopHandler):
            handler.restore()

    os.register_at_fork(after_in_child=restore)
