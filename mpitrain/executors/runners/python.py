"""The Python runner: runs Plans with mpi4py and numpy. The reference; `native` is the fast one.

Both keep one protocol, and leave the same bits:

    start(plan, address, comm, tag) -> Run     address: int, of a buffer that outlives it
    start_request(request, what) -> Run        a call of the MPI library's own
    advance(seconds, spin) -> [Run, ...]       those that ended; [] after `seconds`, or woken
    wake()                                     the only call allowed beside a running advance

A runner never blocks in MPI: it tests, and sleeps between tests. When a run fails, what it still
has under way is left to MPI, so its Run, its buffer and its scratch must be kept until exit.
"""

import ctypes
import sys
import threading
import time
from collections import deque
from typing import NamedTuple

import numpy as np
from mpi4py import MPI

from mpitrain.executors.runners.folds import fold, scale

SHORTEST, LONGEST = 5e-6, 100e-6  # seconds: the sleep between two polls grows from one to the other


class Posted(NamedTuple):
    """A message under way: its place in the round, its peer, its request, the bytes to receive.

    status: a message's own, for a signal may come between its end and the look at it.
    """

    place: int
    peer: int | None
    request: MPI.Request
    status: MPI.Status
    expected: int | None = None  # None: it is sent, or not one of a plan's


class Run:
    """A Plan, or a library call, under way. Its attributes may be read from any thread."""

    def __init__(self, plan=None, what=""):
        self.plan = plan
        self.what = what
        self.state = "active"     # active, done, failed
        self.error = None         # text, once failed
        self.round = 0            # of `rounds`, from 0
        self.rounds = len(plan.rounds) if plan else 1
        self.peer = None          # the rank awaited; once failed, the rank blamed, if known
        self.waiting = []         # the messages of the round that have not ended
        self.folded = 0           # folds of the round that have run
        self.status = None        # the MPI.Status of a library call

    def end(self, error=None, peer=None):
        """Note that it is over."""
        self.error = error
        self.peer = peer
        self.state = "done" if error is None else "failed"


class PythonRunner:
    """Advances many Runs at once. One thread at a time may call it, `wake` excepted."""

    def __init__(self):
        self._active = []
        self._free = deque(maxlen=8)  # scratch of ended runs: fresh pages cost more than a fold
        self._woken = threading.Event()

    def start(self, plan, address, comm, tag):
        """Begin `plan` on the buffer at `address`; return its Run. Local."""
        run = Run(plan)
        run.comm, run.tag, run.address = comm, tag, address
        # a plan without steps may have no memory here: a swap with oneself on a device
        run.buffer = MPI.memory.fromaddress(address, plan.nbytes) if address else None
        run.scratch = self._scratch(plan.scratch_nbytes)
        if plan.prescale:
            scale(plan.dtype, plan.dtype.view(run.buffer), plan.size)
        self._active.append(run)
        self._post(run)
        if plan.out_of_place:
            source, target, nbytes = _table(run)[:, plan.rank].tolist()
            ctypes.memmove(target, source, nbytes)
        return run

    def run(self, plan, address, comm, tag, seconds, spin):
        """Start `plan` while nothing else is under way, and advance it.

        Return None if it has ended well, else its Run: still active after `seconds`, or failed.
        """
        run = self.start(plan, address, comm, tag)
        self.advance(seconds, spin)
        return None if run.state == "done" else run

    def start_request(self, request, what):
        """Return the Run of `request`, a call of the MPI library's own. Local."""
        run = Run(what=what)
        run.status = MPI.Status()
        run.waiting = [Posted(0, None, request, run.status)]
        self._active.append(run)
        return run

    def advance(self, seconds, spin):
        """Test all runs until one ends, `wake` is called, or `seconds` have passed.

        spin: seconds after the last progress in which it polls; then it sleeps between polls.
        """
        begun = progress = time.monotonic()
        sleep = SHORTEST
        while True:
            moved = [self._test(run) for run in self._active if run.state == "active"]
            ended = [run for run in self._active if run.state != "active"]
            if ended:
                self._active = [run for run in self._active if run.state == "active"]
                self._free += [run.scratch for run in ended if run.plan and run.state == "done"]
                return ended
            now = time.monotonic()
            if now - begun >= seconds or self._woken.is_set():
                self._woken.clear()
                return []
            if any(moved):
                progress, sleep = now, SHORTEST
            elif now - progress >= spin:
                self._woken.wait(min(sleep, begun + seconds - now))
                sleep = min(2 * sleep, LONGEST)

    def wake(self):
        """End the running advance, or the next one, at once. From any thread."""
        self._woken.set()

    def _scratch(self, nbytes):
        """Return an array of at least `nbytes`: one that an ended run has left, or a new one."""
        for place, scratch in enumerate(self._free):
            if len(scratch) >= nbytes:
                del self._free[place]
                return scratch
        return np.empty(nbytes, np.uint8)

    def _test(self, run):
        """Test the messages of `run`, fold what has arrived, and post the next round at its end."""
        waiting = []
        for message in run.waiting:
            try:
                if message.request and not message.request.Test(message.status):
                    waiting.append(message)
                    continue
            except MPI.Exception as error:
                run.end(_text(error), message.peer)
                return True
            received = message.status.Get_count(MPI.BYTE)
            if message.expected not in (None, received):
                run.end(too_short(message.peer, message.expected, received), message.peer)
                return True
        moved = len(waiting) < len(run.waiting)
        run.waiting = waiting
        run.peer = waiting[0].peer if waiting else None
        if moved and run.plan is not None:
            self._fold(run)
        if not waiting:
            run.round += 1
            self._post(run)
        return moved

    def _fold(self, run):
        """Run the round's next folds, as far as the messages that they come after have ended."""
        plan = run.plan
        folds = plan.rounds[run.round].folds
        first = run.waiting[0].place if run.waiting else sys.maxsize
        while run.folded < len(folds) and folds[run.folded].after <= first:
            target, count, sources, divide, _ = folds[run.folded]
            fold(plan.op, plan.dtype, plan.dtype.view(run.buffer, count, target),
                 [plan.dtype.view(run.scratch, count, source) for source in sources],
                 plan.size if divide else None)
            run.folded += 1

    def _post(self, run):
        """Post the messages of the run's next round, receives first; end it if none is left."""
        if run.round == run.rounds:
            run.end()
            return
        run.folded = 0
        steps = run.plan.rounds[run.round]
        for messages, receive in ((steps.receives, True), (steps.sends, False)):
            post = run.comm.Irecv if receive else run.comm.Isend
            blocks = _table(run)[int(receive)].tolist() if run.plan.out_of_place else None
            for peer, scratch, offset, nbytes in messages:
                start = run.address if blocks is None else blocks[peer]
                memory = (run.scratch[offset:offset + nbytes] if scratch else
                          MPI.memory.fromaddress(start + offset, nbytes))
                try:
                    request = post([memory, MPI.BYTE], peer, run.tag)
                except MPI.Exception as error:
                    run.end(_text(error), peer)
                    return
                run.waiting.append(Posted(len(run.waiting), peer, request, MPI.Status(),
                                          nbytes if receive else None))


def _table(run):
    """Return the sources, the targets and the bytes sent of an all-to-all, as three rows."""
    memory = MPI.memory.fromaddress(run.address, 3 * 8 * run.plan.size)
    return np.frombuffer(memory, np.int64).reshape(3, -1)


def _text(error):
    """Return what the MPI library says about `error`."""
    return MPI.Get_error_string(error.Get_error_code())


def too_short(peer, expected, received):
    """Return the error of a message that MPI calls a success: the rest would be what lay there."""
    return (f"rank {peer} sent {received} bytes where {expected} were expected: it is in another "
            f"call, or its operand has another length")
