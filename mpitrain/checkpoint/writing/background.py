"""Save without waiting for the disk: this rank's side. The other side is `writer`.

The rank copies its share of the bytes into memory that it shares with a process of its own, and
goes on. That process is a fresh interpreter, started at the first such save by spawn and exec: a
thread would fight the training loop for the GIL, a fork would copy an initialised MPI. It is in a
session of its own, so that it ends its work even if the ranks are killed; a batch system that ends
the job itself ends it, too: Slurm the whole cgroup. The memory is kept for the next save: at most
one is under way, and it holds 1/size of the state on each rank.
"""

import contextlib
import json
import mmap
import os
import socket
import subprocess
import sys
import threading
import weakref

from mpitrain.checkpoint.format.rawbytes import copy_into
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.writing import exchange
from mpitrain.checkpoint.writing.connection import Connection
from mpitrain.checkpoint.writing.interpreter import command, stop_signals_blocked
from mpitrain.config import child_environment, environment
from mpitrain.errors import Diverged
from mpitrain.runtime import exit_hooks
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import cpu_share, memfile
from mpitrain.utils.log import write_line

POLL = 0.05     # seconds between two looks at a save that is under way
CLEAN_UP = 5.0  # seconds for which removing the files of a failed save may delay its error
BOOT = "from mpitrain.checkpoint.writing.writer import main; main(int(sys.argv[1]), sys.argv[2])"
# What makes a process one of the job's: MPI's variables, and the mark by which `mpitrain launch`
# finds all that it is to kill. With restarts a writer keeps the mark: it could not commit anyway.
OF_MPI = ("OMPI_", "PMIX_", "PMI_", "PMI2_", "PRTE_", "MPI_", "HYDRA_", "HYDI_")
OF_THE_JOB = (*OF_MPI, "MPITRAIN_LAUNCH")


class Background:
    """This rank's writer process, and the save that it has in hand."""

    def __init__(self, timeout=None):
        self.job = None  # what is under way
        self._timeout = timeout or environment().timeout
        self._process = self._connection = self._memory = self._end = None

    def start(self):
        """Start the process, unless it runs; return its id."""
        if self._connection is None or not self._connection.is_open:
            self.close()
            mine, theirs = socket.socketpair()
            attempt = fence.own_attempt()
            with theirs, stop_signals_blocked(), cpu_share.all_cores():
                self._process = subprocess.Popen(
                    command(BOOT, str(theirs.fileno()), json.dumps(attempt)),
                    pass_fds=[theirs.fileno()],
                    env=child_environment(without=OF_MPI if attempt else OF_THE_JOB),
                    start_new_session=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL)
            self._connection = Connection(mine, self._process, self._timeout)
            self._end = weakref.finalize(self, _abandoned, self._connection, os.getpid())
        return self._process.pid

    def snapshot(self, job, source_of):
        """Copy this rank's Spans of `job`. source_of(k): (tensor, lo, hi) of Span k."""
        starts, nbytes = job.memory()
        if self._memory is None or len(self._memory.map) < nbytes:
            self._memory = Memory(nbytes)
        for which, start in enumerate(starts):
            copy_into(self._memory.map, start, *source_of(which))

    def submit(self, job, options):
        """Hand `job` and the copied bytes to the process. options: for rank 0's pruning."""
        text = json.dumps({"job": job.plain(), "options": options}).encode()
        self.job = job
        self._connection.send(job, text, self._memory.file)

    def poll(self, seconds):
        """Wait so long for the save under way; return whether it still is, and its error if any."""
        self._connection.wait(seconds)
        return self._connection.is_pending, self._connection.error

    def wait(self, comm):
        """Wait for the save under way, and forget it; return any rank's error. Collective."""
        while True:
            replies = comm.all_gather_object(self.poll(POLL))
            error = next((error for _, error in replies if error), None)
            if error or not any(is_pending for is_pending, _ in replies):
                break
        if self._connection.is_pending:
            self._connection.kill()
        if error and comm.rank == 0:
            _clean_up(self.job)
        self.job = self._connection.error = None
        return error

    def close(self):
        """Let the process end what it has in hand, and wait for it."""
        if self._end is not None and (finalizer := self._end.detach()):
            _ended(*finalizer[2])

    def abandon(self):
        """Do what `close` does, where no caller can be told of an error: the exit then fails."""
        if self._end is not None:
            self._end()


class Memory:
    """Bytes that another process can map: a file without a name."""

    def __init__(self, nbytes):
        self.file = memfile.create("checkpoint")
        weakref.finalize(self, os.close, self.file)
        os.truncate(self.file, max(1, nbytes))
        self.map = mmap.mmap(self.file, max(1, nbytes))


def _clean_up(job):
    """Remove the files of a failed save, unless their file system hangs."""
    def remove():
        with contextlib.suppress(OSError):
            exchange.clear(job, failed=True)
        files.clean_up(job.path)

    thread = threading.Thread(target=remove, daemon=True)
    thread.start()
    thread.join(CLEAN_UP)


def _abandoned(connection, owner):
    """Wait for the last save; if it fails, so does the run, unless an exception ends it anyway."""
    error = _ended(connection, owner)
    if error is not None and not hasattr(sys, "last_value"):
        if run_dir := environment().run_dir:
            verdict = outcome.DIVERGED if isinstance(error, Diverged) else outcome.FAILED
            why = f"a checkpoint was not saved: {error}"
            outcome.record(run_dir, outcome.Outcome(verdict, why))
        exit_hooks.fail_at_exit()


def _ended(connection, owner):
    """No further job will come: wait until the last one is written; print and return its error."""
    if os.getpid() != owner:  # a forked child would shut the socket down for its parent, too
        return None
    connection.close()
    if connection.error is not None:
        write_line(f"mpitrain: a checkpoint was not saved: {connection.error}")
    return connection.error
