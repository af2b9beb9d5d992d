"""Saves a run whose loop the program has left by `break`, if it then does not call `close`.

A generator cannot tell a `break` from an error that only its own rank has, so it must not save at
once. The save follows at the run's next collective call, at the next `Run`, or at a normal exit.
"""

import atexit
import os
import sys
import threading
import weakref

import h5py  # noqa: F401  # imported by a save at the exit, it would miss its own exit handler
import torch.distributed as dist

from mpitrain.checkpoint.snapshots.snapshots import is_failure
from mpitrain.comm.process_group import ProcessGroupComm
from mpitrain.errors import CheckpointError, ResultWarning
from mpitrain.run.loop import RunState, TrainingLoop
from mpitrain.runtime import exit_hooks, launch
from mpitrain.runtime.preemption import exit_record
from mpitrain.utils.log import write_line
from mpitrain.utils.user_code import warn

_thread = threading.local()  # `left`: the latest LeftLoop; ranks may be threads


class LeftLoop:
    """A loop that is neither finished nor active. The constructor is local."""

    def __init__(self, run: RunState, loop: TrainingLoop) -> None:
        self._run = run
        self._loop: TrainingLoop | None = loop
        self._pid = os.getpid()
        _thread.left = self
        atexit.register(self.at_exit)
        exit_hooks.on_shutdown(weakref.WeakMethod(self.at_exit))

    def forget(self) -> TrainingLoop | None:
        """Save nothing, and return the loop unless it was forgotten before. Local."""
        loop, self._loop = self._loop, None
        atexit.unregister(self.at_exit)
        if getattr(_thread, "left", None) is self:
            del _thread.left
        return loop

    def finish(self, is_asked: bool, may_communicate: bool = True) -> None:
        """Save, or say what is lost. Collective.

        is_asked: Whether the program has called `close`, and so has not left by an error.
        """
        loop, run = self.forget(), self._run
        if loop is None or is_failure(sys.exception()):
            return
        if not is_asked and hasattr(sys, "last_value"):
            return
        comm = run.comm
        may_communicate &= not isinstance(comm, ProcessGroupComm) or dist.is_initialized()
        if may_communicate and (is_asked or loop.was_left_at_rest) and loop.finish_left():
            return
        if comm.rank == 0 and run.counter.step > run.saves.step:
            warn(
                f"the program has left its loop, and steps {run.saves.step + 1} to "
                f"{run.counter.step} are not saved: call run.close() on all ranks directly after "
                "the loop",
                ResultWarning,
            )

    def at_exit(self) -> None:
        """In a torch process group, a rank that exits alone would wait until torch's timeout."""
        if os.getpid() != self._pid:
            return
        try:
            self.finish(False, may_communicate=not isinstance(self._run.comm, ProcessGroupComm))
        except CheckpointError as error:
            exit_record.record_divergence(error)
            write_line(f"rank {launch.identity().rank}: {type(error).__name__}: {error}")
            exit_hooks.fail_at_exit()


def finish_latest() -> None:
    """Finish the loop that an earlier run has left, which frees its model. Collective."""
    if left := getattr(_thread, "left", None):
        left.finish(is_asked=False)
