"""Implements `optimizer.stop_requested`: the first read starts to watch signals and the clock.

Unlike `should_stop`, a read does not communicate. The flag and its reason come with the control
all-reduce of the optimizer's step.
"""

import atexit
import os
import signal
import sys
import threading
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from mpitrain import config
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.ending import BY_STRENGTH, REASONS, SIGNALS, Ending
from mpitrain.runtime.preemption.signals import WARNINGS, polling

_seen: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by Control: the last word that was read
_implicit: WeakSet[Any] = WeakSet()  # the Controls whose Ending this module has made


def read(comm: Any) -> bool:
    """Return whether the ranks of `comm` have agreed to stop. Local."""
    control = comm.control
    word, before = control.word, _seen.get(control)
    if word is not before:  # once per step, or per round of local steps
        _seen[control] = word
        if threading.current_thread() is threading.main_thread():
            _watch(comm)
        if word.stop and not (before and before.stop) and comm.rank == 0:
            _record(BY_STRENGTH[control.agreed_reason])
    return polling.read(word.stop)


def _watch(comm: Any) -> None:
    """Install the signal handlers and check the clock, unless the program has its own Ending."""
    control = comm.control
    if control.ending is None:
        _implicit.add(control)
        Ending(comm, None, signals=False).catch(_free_signals(), chain=True)
    if control not in _implicit:
        return
    control.ending.look()
    # A notebook trains again after a stop, and resets the handler of SIGINT for each cell.
    is_reset = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if hasattr(sys, "ps1") and (control.word.stop if control.stop else is_reset):
        control.ending.close()
        control.stop, control.reason = False, 0


def _free_signals() -> list[signal.Signals]:
    """Return the signals to catch. SIGUSR1 and SIGUSR2 may mean something else to the program."""
    handlers = {number: signal.getsignal(number) for number in WARNINGS}
    taken = [n for n, one in handlers.items() if callable(one) and not hasattr(one, "restore")]
    return [number for number in SIGNALS if number not in taken]


def _record(reason: str) -> None:
    """Tell the launcher or the batch script why the program is about to exit."""
    if not (run_dir := config.environment().run_dir):
        return
    run_dir = os.path.abspath(run_dir)
    request = outcome.asked(run_dir)
    result = request if request and reason != "asked" else REASONS.get(reason)
    if result and launch.launched():
        outcome.ask(run_dir, *result)  # not as the outcome, because the save may still fail
    elif result:
        atexit.register(_record_at_exit, run_dir, result)


def _record_at_exit(run_dir: str, result: outcome.Outcome) -> None:
    if not hasattr(sys, "last_value") and outcome.read(run_dir) is None:
        outcome.write(run_dir, result)
