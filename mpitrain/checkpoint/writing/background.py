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
import select
import socket
import subprocess
import sys
import weakref

from mpitrain.checkpoint.format.rawbytes import copy_into
from mpitrain.checkpoint.storage import fence
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.checkpoint.writing.interpreter import command, stop_signals_blocked
from mpitrain.config import child_environment, environment
from mpitrain.runtime import exit_hooks
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import memfile

BOOT = "from mpitrain.checkpoint.writing.writer import main; main(int(sys.argv[1]), sys.argv[2])"
# What makes a process one of the job's: MPI's variables, and the mark by which `mpitrain launch`
# finds all that it is to kill. With restarts a writer keeps the mark: it could not commit anyway.
OF_MPI = ("OMPI_", "PMIX_", "PMI_", "PMI2_", "PRTE_", "MPI_", "HYDRA_", "HYDI_")
OF_THE_JOB = (*OF_MPI, "MPITRAIN_LAUNCH")


class Background:
    """This rank's writer process, and the save that it has in hand."""

    def __init__(self):
        self.job = None        # what is under way
        self._reply = None     # what the process said of it
        self._unread = []      # the reply that came while the process was being ended
        self._pending = []     # until the reply is read: the error if none comes
        self._process = self._socket = self._memory = self._end = None

    def start(self):
        """Start the process, unless it runs; return its id."""
        if self._process is None or self._process.poll() is not None:
            mine, theirs = socket.socketpair()
            attempt = fence.own_attempt()
            with theirs, stop_signals_blocked():
                self._process = subprocess.Popen(
                    command(BOOT, str(theirs.fileno()), json.dumps(attempt)),
                    pass_fds=[theirs.fileno()],
                    env=child_environment(without=OF_MPI if attempt else OF_THE_JOB),
                    start_new_session=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL)
            self._socket, self._unread = mine, []
            self._end = weakref.finalize(self, _abandoned, mine, self._process, os.getpid(),
                                         self._unread, self._pending)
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
        self._pending[:] = [f"the writer process of rank {job.rank} ended without a reply"]
        try:
            socket.send_fds(self._socket, [len(text).to_bytes(8, "little")], [self._memory.file])
            self._socket.sendall(text)
        except OSError:
            pass  # the process is dead: `result` will say so

    def poll(self, seconds):
        """Wait so long for the save under way; return None if it still is, '' if all went well.

        Otherwise return what went wrong; that the process died, for one.
        """
        if self._reply is None and not self._end.alive:
            self._reply = self._unread.pop()
        if self._reply is None and select.select([self._socket], [], [], seconds)[0]:
            with self._socket.makefile("rb") as replies:
                try:
                    line = replies.readline()
                except OSError:
                    line = b""
            if line:
                self._reply = _read_reply(line)
            else:
                code = self._process.wait()
                self._reply = f"the writer process of rank {self.job.rank} ended with {code}"
        if self._reply is not None:
            self._pending.clear()
        return self._reply

    def settle(self):
        """Forget the save under way; a process that is not done with it is ended."""
        self._pending.clear()
        if self._reply is None:
            self._process.kill()
        if self._reply is None or not self._end.alive or self._process.poll() is not None:
            self.close()
        self.job = self._reply = None

    def close(self):
        """Let the process end what it has in hand, and wait for it."""
        if self._end is not None and (finalizer := self._end.detach()):
            _ended(*finalizer[2])
        self._process = None

    def abandon(self):
        """Do what `close` does, where no caller can be told of an error: the exit then fails."""
        if self._end is not None:
            self._end()
        self._process = None


class Memory:
    """Bytes that another process can map: a file without a name."""

    def __init__(self, nbytes):
        self.file = memfile.create("checkpoint")
        weakref.finalize(self, os.close, self.file)
        os.truncate(self.file, max(1, nbytes))
        self.map = mmap.mmap(self.file, max(1, nbytes))


def _read_reply(line):
    """Log the warnings of a writer's reply; return its error, '' if there is none."""
    reply = json.loads(line)
    for warning in reply["warnings"]:
        LOG.warning("%s", warning)
    return reply["error"]


def _abandoned(sock, process, owner, unread, pending):
    """Wait for the last save; if it fails, so does the run, unless an exception ends it anyway."""
    _ended(sock, process, owner, unread, pending)
    if any(unread) and not hasattr(sys, "last_value"):
        if run_dir := environment().run_dir:
            why = f"a checkpoint was not saved: {unread[-1]}"
            outcome.record(run_dir, outcome.Outcome(outcome.FAILED, why))
        exit_hooks.fail_at_exit()


def _ended(sock, process, owner, unread, pending):
    """No further job will come: wait until the last one is written; say so if it failed."""
    if os.getpid() != owner:  # a forked child would shut the socket down for its parent, too
        return
    with sock, contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
        with sock.makefile("rb") as replies:
            unread.extend(map(_read_reply, replies))  # which nobody has asked for
    if not unread:
        unread.extend(pending)
    for error in filter(None, unread):
        print(f"mpitrain: a checkpoint was not saved: {error}", file=sys.stderr, flush=True)
    process.wait()
