"""Implements `optimizer.stop_requested`, with the same `Ending` as `should_stop`.

Unlike that, a read does not communicate. The flag and its reason come with the control all-reduce
of the optimizer's step.
"""

import atexit
import functools
import os
import signal
import threading
from typing import Any
from weakref import WeakKeyDictionary

from mpitrain import config
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.ending import SIGNALS, Ending
from mpitrain.runtime.preemption.signals import WARNINGS, polling

_seen: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by Control: the last word that was read


def read(comm: Any) -> bool:
    """Return whether the ranks of `comm` have agreed to stop. Local."""
    control = comm.control
    word, before = control.word, _seen.get(control)
    if word is not before:  # once per step, or per round of local steps
        _seen[control] = word
        ending = Ending._of(comm)
        is_new = ending._is_implicit and not ending._handlers
        if is_new and threading.current_thread() is threading.main_thread():
            ending.catch(_free_signals(), chain=True)
        ending.look()
        if word.stop and not (before and before.stop) and comm.rank == 0:
            ending._heed(ending._outcome_of(control.agreed_reason))
        if ending._is_cell_over(word.stop):
            ending._reset()
    return polling.read(word.stop)


@functools.cache
def announce_saves(rank: int) -> None:
    """Tell `mpitrain jobs save-now`, once, that this program asks whether to save. Local."""
    if rank == 0 and (run_dir := config.environment().run_dir):
        outcome.note(run_dir, outcome.SAVES_ON_REQUEST, "yes")
        atexit.register(outcome.remove, os.path.abspath(run_dir), outcome.SAVES_ON_REQUEST)


def _free_signals() -> list[signal.Signals]:
    """Return the signals to catch. SIGUSR1 and SIGUSR2 may mean something else to the program."""
    handlers = {number: signal.getsignal(number) for number in WARNINGS}
    taken = [n for n, one in handlers.items() if callable(one) and not hasattr(one, "restore")]
    return [number for number in SIGNALS if number not in taken]
