"""Runs a rank that is not a Python program of ours, and leaves its records for it.

Used for a program after `--` with `--max-restarts`: without records the launcher could not name the
failed rank, and would depend on mpiexec to end the job.
"""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from mpitrain.runtime import cause, records
from mpitrain.runtime.preemption import outcome

# mpiexec and srun send these to the program too.
IGNORED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def run(argv: Sequence[str], run_dir: str, rank: int) -> int:
    """Run the program to its end; return the exit code for this process."""
    for number in IGNORED:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # the program would inherit SIG_IGN
    records.hold(run_dir, rank)
    program = subprocess.Popen(argv, close_fds=False)  # Hydra's PMI is an inherited socket
    records.started(run_dir, rank, program.pid)
    code = program.wait()
    if any(os.path.exists(Path(run_dir, f"{name}.{rank}")) for name in ("ended", "failed")):
        return 128 - code if code < 0 else code  # it ran through `mpitrain.start` itself
    if code < 0:
        records.failed(run_dir, rank, cause.SIGNAL, cause.name_signal(-code), "", 128 - code)
        return 128 - code
    if code not in (0, *outcome.WELL):
        records.failed(run_dir, rank, "", f"exit code {code}", "", code)
        return code
    if code:
        outcome.note(run_dir, outcome.EXIT_CODE, code)
    elif outcome.asked(run_dir):  # it cannot tell us whether it has stopped early
        outcome.note(run_dir, outcome.HEEDED, outcome.POLLED)
    records.ended(run_dir, rank)
    return 0
