"""Lets the ranks of any program agree on when to save and stop.

Programs call `should_stop`. A framework adapter owns a `StopMonitor` for one training run:

    monitor = StopMonitor()                   # collective; when training starts
    monitor.resumed(step)                     # if a checkpoint was loaded
    for step in ...:
        ...
        if monitor.should_stop() and step < last:
            save()
            monitor.saved(step, seconds)      # after periodic saves too
            monitor.close()
            sys.exit(monitor.exit_code)       # or return: the outcome is the same
    monitor.finished()

`Ending` collects the reasons to stop. They are reduced on a channel of their own, because the
control all-reduce of an optimizer or a DDP hook may be in flight, or may run only once in a round
of local steps.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import numpy

from mpitrain import config
from mpitrain.comm import ranks
from mpitrain.executors.engine.control import LOOK_EVERY, count_save_requests, taken_save_requests
from mpitrain.runtime.preemption import outcome, resumes, stop_flag
from mpitrain.runtime.preemption.ending import SIGNALS, Ending

# Calls that are further apart wait for their own all-reduce. Answering a call later would use up
# the 30 s that follow a SIGTERM.
SLOW_SECONDS = 10.0
_monitors: WeakKeyDictionary[Any, StopMonitor] = WeakKeyDictionary()  # of `should_stop`, by group


def should_stop(comm: Any = None) -> bool:
    """Return whether the program should save a checkpoint and exit. Collective.

    It turns True on all ranks in the same call, and stays True, once any rank has got SIGTERM,
    SIGUSR1, SIGUSR2 or a first Ctrl-C, `mpitrain jobs stop` has run, or the job's time limit is
    near. If the program then exits with 0, a batch script requeues it after a time limit or a
    warning, and ends after any other request.

    The first call replaces the handlers of these signals. A second signal of a kind reaches the
    previous handler, except where one request can arrive twice: in a batch job, and for SIGTERM
    under torchrun.

    Each call starts a 24-byte all-reduce and reads that of the call before, so a request shows one
    call late, and a rank waits only for ranks that are a whole call behind. While calls are more
    than 10 s apart, they are not late. In an interactive session of one process, only one call
    returns True.

    Args:
        comm: A Communicator, a torch process group of any backend, or "self". Default: the ranks
            of `mpitrain.init`, else the default process group, else this process alone.

    Raises:
        UsageError: If `comm` is none of these, or one of several ranks has initialized no group.

    Example:
        for step in range(first, steps):
            train_step()
            if mt.should_stop():
                save(step + 1)
                break
    """
    key = ranks.resolve(comm) or StopMonitor  # None cannot be referenced weakly
    if key not in _monitors:
        _monitors[key] = StopMonitor(comm)
    monitor = _monitors[key]
    stop = monitor.should_stop()
    if monitor.comm.size == 1 and monitor._ending._is_cell_over(stop):
        _monitors.pop(key).close()
    return stop


def should_save(comm: Any = None) -> bool:
    """Return whether `mpitrain jobs save-now` has asked the program to save and continue.

    Call it on all ranks, in a loop that calls `should_stop`. The request comes with the all-reduce
    of that call, so this one does not communicate. It returns True once for each request.

    Args:
        comm: As given to `should_stop`.

    Example:
        stop = mt.should_stop()
        if stop or mt.should_save() or step % 1000 == 0:
            checkpoints.save(step, model=model, optimizer=optimizer)
    """
    monitor = _monitors.get(ranks.resolve(comm) or StopMonitor)
    return monitor is not None and monitor.should_save()


class StopMonitor:
    """The state of `should_stop` for one training run, and the record of its progress.

    Creating it is collective and installs the signal handlers, if this is the main thread.

    Args:
        group: As `comm` of `should_stop`.
        time_limit: Seconds from now. Default: the batch job's limit.
    """

    def __init__(
        self,
        group: Any = None,
        time_limit: float | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        alone = "should_stop may stop each rank at another step"
        self.comm = comm = ranks.find(group, if_alone=alone)
        self.outcome: outcome.Outcome | None = None  # set once `should_stop` has returned True
        self._clock = clock
        run_dir = config.environment().run_dir if comm.rank == 0 else ""
        self._run_dir = run_dir and os.path.abspath(run_dir)
        before = comm.control.ending
        if time_limit is not None or clock is not time.time:
            Ending(comm, None, time_limit, clock=clock, signals=False)
        self._ending = Ending._of(comm)
        self._owns_ending = self._ending is not before
        if threading.current_thread() is threading.main_thread():
            self._ending.catch(SIGNALS)
        self._flags = numpy.zeros(3, numpy.int64)  # stop, whether calls are far apart, and save
        self._save_requests = taken_save_requests()  # that rank 0 has seen
        self._is_save_due = False
        torch = sys.modules.get("torch")  # a Communicator works without it
        self._operand = torch.from_numpy(self._flags) if torch else self._flags
        self._work: Any = None
        self._called_at = self._checked_at = -math.inf
        self._slow = True
        self._channel = comm.lane("stop") if comm.size > 1 else None
        if self._channel is not None:
            comm.control.apart(self._channel.lane)  # ranks in local steps differ in their calls

    @property
    def exit_code(self) -> int:
        """75 if the job should run again, 76 if not, and 0 if there is no stop."""
        return self.outcome.code if self.outcome else 0

    def should_stop(self) -> bool:
        """Return whether to save and stop; see `mpitrain.should_stop`. Collective."""
        if self.outcome is None and self._agree():
            self.outcome = self._ending.decide()
            self._ending._heed(self.outcome)
        return self.outcome is not None

    def should_save(self) -> bool:
        """Return whether to save and continue; see `mpitrain.should_save`. Local."""
        stop_flag.announce_saves(self.comm.rank)
        is_due, self._is_save_due = self._is_save_due, False
        return is_due

    def inherit(self, earlier: StopMonitor) -> None:
        """Keep the requests that reached a monitor of the same run, except in a notebook. Local."""
        if not hasattr(sys, "ps1"):
            self._called_at = earlier._called_at
            for reason in earlier._ending.reasons:
                self._ending._ask(reason)

    def resumed(self, step: int) -> None:
        """Record that this start has loaded the checkpoint of `step`. Local."""
        if self._run_dir:
            outcome.correct_start(self._run_dir, step)

    def saved(self, step: int, seconds: float = 0.0) -> None:
        """Record a complete checkpoint of `step` that took `seconds` to write. Local.

        The slowest save sets the margin before the time limit. A job whose saved step does not
        advance in three starts is not requeued.
        """
        self._ending.saved(step, seconds)

    def finished(self) -> None:
        """Record that training is complete, even if `should_stop` was True, and close. Collective.

        The outcome is then `done` if the program exits with 0.
        """
        if self.outcome is not None:
            self._ending._heed(None)
        self.outcome = None
        resumes.note_finished()
        self.close()

    def close(self) -> None:
        """Complete the last all-reduce and restore the signal handlers. Collective."""
        if self._work is not None:
            self._wait()
        if self._channel is not None:
            self.comm.retire(self._channel, lambda: None)
            self._channel = None
        self.release()

    def release(self) -> None:
        """Restore the signal handlers, unless the program had an `Ending` before. Local."""
        if self._owns_ending or self._ending._is_cell_over(self.outcome is not None):
            self._ending._reset()

    def _agree(self) -> bool:
        """Return whether any rank has asked for a stop. Collective."""
        now = self._clock()
        gap, self._called_at = now - self._called_at, now
        self._ending.look()
        requested, save = self._requested(now)
        if gap == math.inf and self._ending.reasons == {"limit"}:
            requested = False  # however short the job, each start must train for one step
        if self._channel is None:
            self._is_save_due |= save
            return requested
        if self._work is not None and self._wait():
            return True
        self._flags[:] = requested, gap > SLOW_SECONDS, save
        self._work = self._channel.all_reduce(self._operand, "max", what="should_stop()")
        return self._slow and self._wait()

    def _wait(self) -> bool:
        work, self._work = self._work, None
        work.wait()
        self._slow = bool(self._flags[1])
        self._is_save_due |= bool(self._flags[2])
        return bool(self._flags[0])

    def _requested(self, now: float) -> tuple[bool, bool]:
        """Return this rank's flags to stop and to save. Only rank 0 reads files, and not always."""
        seen = self._save_requests
        if self._run_dir and now - self._checked_at >= LOOK_EVERY:
            self._checked_at = now
            if outcome.asked(self._run_dir) is not None:
                self.comm.control.stop = True
            self._save_requests = count_save_requests(self._run_dir)
        return bool(self.comm.control.stop), self._save_requests > seen
