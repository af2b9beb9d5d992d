"""The engine: many operations at once, in lanes; only the engine calls MPI.

A Lane is a duplicated communicator with its own first-in-first-out order: one for buckets, one for
the user's verbs, one per split. No lane waits for another, so a sync batch norm inside backward,
two optimizers, or two groups used in opposite order by two ranks all work.

At any moment at most one thread is the *driver* (see `seat`): it starts what the lanes hold ready
and polls what is under way (`Runner.advance`, without the GIL). It needs MPI_THREAD_SERIALIZED;
with less, all happens inside `wait`.

    submit --> lane.queue --(driver: start)--> runner --(driver: advance)--> Work ends
                  ^ any thread                   ^ MPI is called here and nowhere else

Every operation has a deadline. When one passes, or MPI reports an error, or an exception interrupts
a call whose transfer cannot be left, the engine is broken: its buffers are kept until exit, and
every later call raises the first cause at once.

What an operation means is not its concern: `communicator` turns verbs into operations.
"""

from functools import partial
from time import monotonic

from mpitrain import trace
from mpitrain.errors import Broken, Error, PeerFailed, Timeout, UsageError
from mpitrain.executors.devices import crossing
from mpitrain.executors.engine import fast_path, traced
from mpitrain.executors.engine.lane import describe, failure, hidden
from mpitrain.executors.engine.seat import SLICE, Seat
from mpitrain.executors.engine.underway import Underway
from mpitrain.executors.runners import plan
from mpitrain.executors.runners.node import CHUNK
from mpitrain.executors.runners.prepared import AT_ONCE, BRIEFLY
from mpitrain.executors.runners.stages import Staged
from mpitrain.utils import run_clock

PUT_OFF = 30.0  # seconds: how long a wait for a rank that announced to be busy goes on


class Engine:
    """Drives the lanes of one Communicator and of everything split from it.

    runner: a Runner (native or python). background: whether a thread may drive while none waits.
    spin: seconds of polling before a waiting thread sleeps; idle_spin: the same for the background
    thread, 0 where ranks and their threads fill the cores, for there polling slows the computation.
    slots: the native library if ranks of a node may exchange through shared slots, else None;
    chunk: how many bytes at a time.
    """

    def __init__(self, runner, timeout, background=True, spin=0.0, idle_spin=0.0,
                 slots=None, chunk=CHUNK):
        self.runner = runner
        self.timeout = timeout
        self.spin = spin
        self.slots = slots
        self.chunk = chunk
        self.again = getattr(runner, "again", None)  # native/again.c, if there is one
        if self.again is not None:
            self.wait = partial(self.again.wait, self, self.wait)  # which it calls otherwise
        self.piece = plan.PIECE  # bytes after which messages are cut, the same on all ranks
        self.lanes = []
        self.owned = []  # MPI communicators to free at the end: the lanes', and those split off
        self.nccl = None  # a `comm.nccl.Nccl`, if that carries the tensors of GPUs
        self.nccl_obstacle = ""  # why there is none, if the user has yet to be told
        self.witness = None  # a Watch, to explain a wait that reached its deadline
        self.neighbours = None  # the node's processes, where a library's collectives hide a death
        self.verdict = None  # why what the program waits for will never end, if the witness says so
        self.broken = None
        self._forked = None  # the error of every call in a forked child
        self.pending = 0  # operations submitted and not ended, but for the one at rest
        self.resting = None  # the only operation, begun, while others need no more of this rank
        self.unlaned = None  # (what, since when) of a call of MPI that no lane expresses
        self.seat = Seat(lambda: self.pending or self.resting is not None,
                         lambda: self._advance(SLICE, idle_spin), runner.wake, background)
        self._lock = self.seat.lock
        self._underway = Underway(runner)
        self._graveyard = []  # what a broken engine must never free: MPI may still write there
        self._closing = False

    begun = fast_path.adopt_started  # for native/again.c

    # -- submitting: any thread ---------------------------------------------------------------

    def submit(self, lane, operation, way=AT_ONCE):
        """Append `operation` to `lane`; return its Work at once, or BRIEFLY after. Local.

        What is alone and calls no MPI begins here, and mostly ends: then no table has it.
        """
        seat, work = self.seat, operation.work
        if seat.put_off:
            seat.catch_up()
        try:
            self._lock.acquire()  # `with` takes twice as long
            if self.resting is not None:
                fast_path.poll_resting(self)  # which may find that it has failed
            if self.broken is not None or self._closing:
                self._raise_if_broken()
            work.place = lane.books.add(work.call)
            begun = (operation.local and not self.pending and seat.driver is None and not trace.on
                     and (way or seat.background))
            try:
                if begun:
                    work.ended = operation.prepared.start(operation.address, way)
                    if work.ended:
                        return work
                fast_path.enqueue(self, lane, operation, way, begun)
            except BaseException as error:  # an interrupt, too, may lose the run
                fast_path.fail_submit(self, lane, operation, begun, error)
        finally:
            try:
                self._lock.release()  # at once: an interrupt may follow any other call
            except RuntimeError:  # one came before the lock was taken
                pass
        return work

    def run(self, lane, operation):
        """Do `operation` in this thread and return when it has ended: the blocking verbs' way."""
        work = self.submit(lane, operation, BRIEFLY)
        if not work.ended:
            self.wait(work)

    def prepare(self, lane, plan):
        """Return what does `plan` in `lane` again and again, sooner; None if nothing can. Local."""
        if not hasattr(self.runner, "prepare") or plan is None or isinstance(plan, Staged):
            return None
        return self.runner.prepare(plan, lane.slots[0] if plan.shared else lane.comm, SLICE,
                                   self.spin)

    def exclusively(self, function, what):
        """Return `function()`, called as the driver: for a call of MPI that no lane can express.

        Such a call cannot be left: all ranks must be about to make it. Where it lasts longer than
        the deadline all the same, the watch says `what` it is and ends the process.
        """
        with self._lock:
            self._raise_if_broken()
            deadline = run_clock.now() + self.timeout
            while self.seat.driver is not None:
                if run_clock.now() >= deadline:
                    raise Timeout(f"{what}: another thread has waited in the engine for "
                                  f"{self.timeout:g} s")
                self.seat.claim(urgent=True)
            self._raise_if_broken()
            try:
                self.seat.take()
                self.unlaned = what, run_clock.now()
                return function()
            finally:
                self.unlaned = None
                self.seat.leave()

    # -- waiting -------------------------------------------------------------------------------

    def wait(self, work, timeout=None):
        """Return when `work` has ended, driving the engine meanwhile if no other thread does."""
        begun = monotonic()
        if self.resting is not None and timeout is None:
            fast_path.wait_resting(self, work)
            if work.ended:
                work.lane.waited += monotonic() - begun
                return
        deadline = run_clock.now() + (self.timeout if timeout is None else timeout)
        if timeout is not None:
            work.awaited_until = deadline
        with self._lock, self.seat.waiting(work):
            while not work.ended:
                if run_clock.now() >= deadline:
                    deadline += self._give_up(work, timeout)
                elif self.seat.driver is None and not self.seat.urgent:
                    self._drive_until(work, deadline)
                else:
                    self.seat.claim()
            work.lane.waited += monotonic() - begun
        if trace.on:
            traced.waited(work, begun, monotonic())

    def wait_at_most(self, work, seconds):
        """Like `wait`, but after `seconds` it returns, and leaves `work` pending."""
        deadline = run_clock.now() + seconds
        with self._lock, self.seat.waiting(work):
            while not work.ended and run_clock.now() < deadline:
                if self.seat.driver is None and not self.seat.urgent:
                    self._drive_until(work, deadline)
                else:
                    self.seat.claim()

    def poll(self):
        """Advance once without waiting, unless another thread drives already."""
        with self._lock:
            if self.seat.driver is None and self.broken is None and self.seat.busy():
                self._look()

    def _look(self):
        """Start what may start, and see what has ended; the seat must be free."""
        try:
            self.seat.take()
            self._advance(0.0, 0.0)
        finally:
            self.seat.leave()

    def _drive_until(self, work, deadline):
        """Drive until `work` ended, the deadline passed, or another thread must have the seat."""
        try:
            self.seat.take()
            left = deadline - run_clock.now()
            while not work.ended and left > 0 and not self.seat.urgent:
                self._advance(min(left, SLICE), self.spin)
                left = deadline - run_clock.now()
        finally:
            self.seat.leave()

    def _give_up(self, work, timeout):
        """Break the engine, or return the seconds by which the deadline is put off."""
        seconds = self.timeout if timeout is None else timeout
        if self.witness is None:
            cause = Timeout(f"{describe(work)}: not ended after {seconds:g} s; a rank is stuck, "
                            "dead, or never made this call")
        else:
            cause = self.witness.explain(work, seconds)
        if cause is not None:
            self.fail_all(cause)
        return PUT_OFF

    def let_stream_wait(self, work):
        """Let the current stream wait for `work`, if it can and somebody drives; say whether."""
        with self._lock:
            return not work.ended and self.seat.background and work.crossing.let_stream_wait()

    # -- driving: one thread at a time -----------------------------------------------------------

    def _advance(self, seconds, spin):
        """Start what may start, then poll until something ends. The lock is held on both sides."""
        try:
            if self.resting is not None:
                fast_path.activate(self, self.resting)
            self._underway.start_ready(self.lanes)
            if self._underway.held:  # a thread that only looks on leaves the interpreter to others
                seconds = min(seconds, crossing.POLL * (1 if self.seat.wanted else 8))
            try:
                self._lock.release()  # within: a signal's exception may follow at once
                ended = self.runner.advance(seconds, spin)
            finally:
                self._lock.acquire()
            for run in ended:
                self._end(run)
            if self.verdict is not None:
                self.fail_all(self.verdict)
            late = None if ended else self._underway.overdue(self.timeout)
            if late is not None:
                late.timed_from += self._give_up(late.work, None)
        except Exception as error:  # in any thread: who waits must learn of it
            self.fail_all(error if isinstance(error, Error) else failure(error))

    def _end(self, run):
        if self.broken is not None:  # meanwhile, by another thread
            return
        error = run.error if run.state == "failed" else hidden(run, self.neighbours)
        if error:
            operation = self._underway.operation_of(run)
            self._graveyard.append(operation)
            self.fail_all(self.witness.failure(operation.work, error) if self.witness
                        else PeerFailed(f"{describe(operation.work, run)}: {error}"))
            return
        operation = self._underway.end(run)
        if operation is not None:
            self._finish(operation)
            self.seat.tell()

    def _finish(self, operation):
        work = operation.work
        work.lane.active.remove(operation)
        if operation.queued is not None:
            traced.ended(operation, monotonic())
        if work.crossing is not None:
            work.crossing.leave()
        work.ended = True
        self.pending -= 1

    # -- the end -----------------------------------------------------------------------------------

    def abort(self, cause):
        """Do as `fail_all` does, in a thread that does not hold the engine's lock."""
        with self._lock:
            self.fail_all(cause)

    def fail_all(self, cause):
        """Fail everything under way with `cause`; free nothing, for MPI may still write there."""
        if self.resting is not None:
            fast_path.activate(self, self.resting)
        self.broken = self.broken or cause
        for lane in self.lanes:
            for slots in lane.slots or ():
                slots.abandon()
            for operation in (*lane.active, *lane.queue):
                self._graveyard.append(operation)
                operation.work.fail(self.broken)
            lane.active.clear()
            lane.queue.clear()
        self._graveyard.extend(self._underway.abandon())
        self.pending = 0
        self.seat.tell()

    def disown(self):
        """Fail all use of this copy of the engine, in a forked child.

        The child shares the node's slots and MPI's connections with its parent, and must not touch
        them. Another thread may have held the lock at the fork.
        """
        self._lock._at_fork_reinit()
        self.broken = self._forked = UsageError(
            "a forked process, such as a DataLoader worker, cannot communicate: call collectives "
            "in the rank's own process, or use num_workers=0")
        for lane in self.lanes:
            for work in filter(None, (operation.work for operation in lane.all())):
                work.error, work.ended = self.broken, True
        self.resting = self.witness = self.seat.driver = None

    def _raise_if_broken(self):
        if self._forked is not None:
            raise self._forked
        if self.broken is not None:
            raise Broken(f"the Communicator failed earlier: {self.broken}") from self.broken
        if self._closing:
            raise UsageError("the Communicator is shut down; call mpitrain.init() again")

    def drain(self):
        """Wait for everything submitted so far. Collective in effect: the others must drain too."""
        self.seat.catch_up()
        for lane in self.lanes:
            lane.drain()

    def close(self):
        """Stop the background thread. Local; call `drain` first."""
        self._closing = True
        self.seat.close()

    def free(self):
        """Free what the lanes own. Collective; after `close`, and only if nothing went wrong."""
        for lane in self.lanes:
            lane.close()
        for comm in self.owned:
            comm.Free()
