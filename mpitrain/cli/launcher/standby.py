"""Starts the ranks of the next attempt ahead of time: the launcher's side of `--standby`.

Importing torch is most of a restart. Standby ranks import it while the current ranks train, print
`READY` and wait for a signal, which mpiexec and srun pass on; see `runtime.standby`. They call no
MPI and touch no file of the run directory before that.
"""

import contextlib
import importlib.util
import time
from collections.abc import Callable

from mpitrain.cli.launcher.command import Command
from mpitrain.cli.launcher.job import Job
from mpitrain.errors import UsageError
from mpitrain.runtime.standby import READY, RELEASE
from mpitrain.utils import run_clock

DELAY = 2.0  # seconds after an attempt's start, so that its ranks load their files first
PATIENCE = 60.0  # seconds that a restart waits for standby ranks that are still importing
MAX_OUTPUT = 2000  # bytes that are kept to explain a failure


def check_modules(text: str) -> None:
    """Raise UsageError unless `text` lists installed modules that can be imported before MPI."""
    for name in text.split(","):
        package = name.partition(".")[0]
        is_name = all(part.isidentifier() for part in name.split("."))
        if not is_name or importlib.util.find_spec(package) is None:
            raise UsageError(
                f"--standby={text!r}: {name!r} is not an installed module; give a list such as "
                "torch,torch._dynamo"
            )
        if name == "mpi4py.MPI":
            raise UsageError(f"--standby={text!r}: {name} would initialize MPI; leave it out")


class Standby:
    """The standby ranks beside one attempt. `make_job` returns their Job, not yet started."""

    def __init__(self, make_job: Callable[[], Job], say: Callable[[str], None]) -> None:
        self._make_job, self._say = make_job, say
        self._due: float | None = run_clock.now() + DELAY
        self._job: Job | None = None
        self._ready = 0
        self._partial_line = self._errors = b""

    def poll(self) -> None:
        """Start the ranks when it is time, and note how they fare. Does not block."""
        if self._due is not None and run_clock.now() > self._due:
            self._due = None
            try:
                job = self._make_job()
                job.spawn()
            except OSError as error:  # such as a limit on processes: the training must go on
                self._say(
                    f"the standby ranks cannot start, so a restart will be slower: {error}; raise "
                    "the limits on processes, open files or memory, or leave out --standby"
                )
                return
            self._job = job
        if self._job is None:
            return
        process, was_ready = self._job.process, self._ready == self._job.size
        has_ended = process.poll() is not None
        self._errors = (self._errors + (process.stderr.read() or b""))[-MAX_OUTPUT:]
        output = self._partial_line + (process.stdout.read() or b"")
        lines, _, self._partial_line = output.rpartition(b"\n")
        self._ready += lines.count(READY.encode())
        if has_ended:
            self.discard()
            errors = self._errors.decode(errors="replace").strip()
            self._say(f"the standby ranks have ended; the next restart will be slower\n{errors}")
        elif self._ready == self._job.size and not was_ready:
            self._say("the standby ranks are ready")

    def take(self, command: Command, interrupted: Callable[[], bool]) -> Job | None:
        """Return the Job once its ranks are ready; None if they fail, or `command` is another."""
        self._due, deadline = None, run_clock.now() + PATIENCE
        self.poll()
        while self._job is not None and self._job.command == command:
            if self._ready == self._job.size:
                job, self._job = self._job, None
                return job
            if interrupted() or run_clock.now() > deadline:
                break
            time.sleep(0.02)
            self.poll()
        self.discard()
        return None

    def discard(self) -> None:
        """End the ranks, if there are any."""
        job, self._job, self._due = self._job, None, None
        if job is not None:
            job.discard()


def release(job: Job) -> None:
    """Let the ranks of a Job from `Standby.take` run the program."""
    with contextlib.suppress(ProcessLookupError):
        job.process.send_signal(RELEASE)
