"""Checks and prepares the submission of jobs that train one shared run."""

import os
import re
from pathlib import Path

from mpitrain.cli.common.shared_run import SUBMITTED
from mpitrain.errors import UsageError
from mpitrain.shared_run.decisions import MAX_JOBS
from mpitrain.shared_run.store import STOPPED
from mpitrain.utils import filesystem


def array(given: str) -> str:
    """Return --array in Slurm's notation, where a bare N means N tasks. Raises UsageError."""
    tasks, percent, limit = given.partition("%")
    if tasks.isdigit():
        if int(tasks) == 0:
            raise UsageError(f"--array={given}: a shared run needs at least 1 task")
        tasks = f"0-{int(tasks) - 1}"
    parts = re.findall(r"(\d+)-?(\d*):?(\d*)", tasks)
    count = sum(1 + (int(b or a) - int(a)) // max(int(step or 1), 1) for a, b, step in parts)
    if count > MAX_JOBS and not 0 < int(limit or 0) <= MAX_JOBS:
        remedy = f"give --array={given.partition('%')[0]}%{MAX_JOBS}"
        raise UsageError(f"--array={given}: a shared run takes {MAX_JOBS} jobs at once; {remedy}")
    return tasks + percent + limit


def prepare(directory: str) -> None:
    """Mark the run's directory for `mpitrain jobs`, and lift a stop. Raises UsageError."""
    path = Path(os.path.expanduser(os.path.expandvars(directory)))
    if "$" in str(path):  # a variable that only the job has
        return
    try:
        path.mkdir(parents=True, exist_ok=True)
        filesystem.replace_file(path / SUBMITTED, b"")
        if (path / STOPPED).exists():
            (path / STOPPED).unlink()
            print(f"removed {path / STOPPED} to continue the run")
    except OSError as error:
        raise UsageError(f"shared_run={directory!r}: cannot write: {error.strerror}") from None
