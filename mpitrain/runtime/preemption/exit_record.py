"""Records the outcome at the exit of a program that has a run directory, but no launcher."""

import atexit
import glob
import os
import sys
import uuid
from ctypes import c_char_p, c_int
from functools import partial
from typing import Any

from mpitrain import config
from mpitrain.errors import Diverged
from mpitrain.runtime import cause, exit_hooks, handled, launch
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.outcome import DIVERGED, DONE, FAILED, Outcome
from mpitrain.utils.native import load_library

MARK = ".exit-"  # begins the files by which ranks count their exits; see native/exit_status.c
stops: dict[str, Outcome | None] = {}  # by run directory: the stop that the program was told of
_watched = ""  # the run directory of `watch_divergence`


def record_divergence(error: BaseException | None) -> bool:
    """Record the outcome `diverged` if that is why `error` ends the program; return whether."""
    found = next((one for one in handled.chain(error) if isinstance(one, Diverged)), None)
    if found is not None and (run_dir := _watched or config.environment().run_dir):
        _, why = cause.owner(0, str(found))  # without the rank that has found it
        outcome.record(run_dir, Outcome(DIVERGED, why))
    return found is not None


def watch_divergence() -> None:
    """Record a divergence at exit, also in a program that never asks whether to stop. Local."""
    global _watched
    if _watched or not (run_dir := config.environment().run_dir):
        return
    _watched, pid = os.path.abspath(run_dir), os.getpid()
    atexit.register(lambda: pid == os.getpid() and record_divergence(_last_error()))
    is_first = launch.identity().rank == 0 and not launch.launched()
    if is_first and outcome.state(_watched) == DIVERGED:  # of an earlier start
        outcome.remove(_watched, outcome.OUTCOME)


def _last_error() -> BaseException | None:
    return getattr(sys, "last_value", None)


def begin(run_dir: str, comm: Any) -> None:
    """Forget the outcome of an earlier start. Further calls do nothing. Local."""
    if run_dir in stops:
        return
    stops[run_dir] = None
    start, rank, size = _find_ranks(comm)
    marks = os.path.join(run_dir, f"{MARK}{start}-") if start else ""
    atexit.register(partial(_record, run_dir, marks, rank, size, os.getpid()))
    if comm.rank == 0:
        outcome.remove(run_dir, outcome.OUTCOME)
        for name in glob.glob(f"{MARK}*", root_dir=run_dir):
            if not name.startswith(f"{MARK}{start}-"):
                outcome.remove(run_dir, name)


def _find_ranks(comm: Any) -> tuple[str, int, int]:
    """Return an id of this start, this rank, and how many ranks must exit with 0 for `done`.

    Without an id, this rank does not record its success.
    """
    size = max(launch.identity().size, launch.torchrun_size())
    if hasattr(comm, "unique_id") and comm.size >= size:
        return comm.unique_id, comm.rank, comm.size
    if size > 1 and launch.by_torchrun():
        return launch.torchrun_attempt(), int(launch.torch_variables().get("RANK", 0)), size
    exits_last = size == 1 or hasattr(comm, "mpi")  # MPI_Finalize waits for all programs
    return "last" if exits_last and comm.rank == 0 else "", comm.rank, 1


def _record(run_dir: str, marks: str, rank: int, size: int, pid: int) -> None:
    if pid != os.getpid() or record_divergence(_last_error()):
        return
    if (error := _last_error()) is not None:
        outcome.record(run_dir, Outcome(FAILED, f"rank {rank} raised {type(error).__name__}"))
        return
    if (stop := stops[run_dir]) and outcome.read(run_dir) is None:
        outcome.record(run_dir, stop)
    # Only C code gets the exit code. Without it, success is unknown and is not recorded.
    library, _ = load_library([("mt_record_at_exit", c_int, [c_char_p] * 5 + [c_int] * 2)])
    if library is not None:
        path = os.path.join(run_dir, outcome.OUTCOME)
        success = Outcome(DONE).text if marks and not exit_hooks.exit_fails.is_set() else ""
        failure = outcome.following(run_dir, Outcome(FAILED, f"rank {rank} exited with an error"))
        arguments = path, f"{path}.{uuid.uuid4().hex}", success, failure.text, marks
        library.mt_record_at_exit(*map(os.fsencode, arguments), rank, size)
