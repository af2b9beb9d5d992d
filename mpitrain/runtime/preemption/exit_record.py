"""Records the outcome at the exit of a program that has a run directory, but no launcher."""

import atexit
import os
import sys
import uuid
from ctypes import c_char_p, c_int
from functools import partial

from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.outcome import DONE, FAILED, Outcome
from mpitrain.utils.native import load_library

stops: dict[str, Outcome | None] = {}  # by run directory: the stop that the program was told of


def begin(run_dir: str, rank: int, exits_last: bool) -> None:
    """Forget the outcome of an earlier start. Further calls do nothing. Local.

    exits_last: No rank's program outlasts this process, as MPI_Finalize ensures.
    """
    if run_dir not in stops:
        stops[run_dir] = None
        atexit.register(partial(_record, run_dir, rank, exits_last, os.getpid()))
        if rank == 0:
            outcome.remove(run_dir, outcome.OUTCOME)


def _record(run_dir: str, rank: int, exits_last: bool, pid: int) -> None:
    if pid != os.getpid():
        return
    if (error := getattr(sys, "last_value", None)) is not None:
        outcome.record(run_dir, Outcome(FAILED, f"rank {rank} raised {type(error).__name__}"))
        return
    if (stop := stops[run_dir]) and outcome.read(run_dir) is None:
        outcome.record(run_dir, stop)
    # Only C code gets the exit code. Without it, success is unknown and is not recorded.
    library, _ = load_library([("mt_write_at_exit", c_int, [c_char_p] * 4)])
    if library is not None:
        path = os.path.join(run_dir, outcome.OUTCOME)
        success = outcome.following(run_dir, Outcome(DONE)).text if exits_last and not rank else ""
        failure = outcome.following(run_dir, Outcome(FAILED, f"rank {rank} exited with an error"))
        arguments = path, f"{path}.{uuid.uuid4().hex}", success, failure.text
        library.mt_write_at_exit(*map(os.fsencode, arguments))
