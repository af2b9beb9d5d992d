"""A Lane and what passes through it: the Operations, and the Work that the caller holds.

They are the engine's data; `engine` moves them.
"""

from collections import deque

from mpitrain.errors import Broken, PeerFailed
from mpitrain.executors.engine.call_log import CallLog
from mpitrain.executors.runners import storage
from mpitrain.executors.runners.stages import Progress, Staged

TAGS = 32768  # MPI guarantees tags up to 32767; far more than can be under way in one lane


class Work:
    """The handle of an asynchronous collective. Its methods are local."""

    __slots__ = ("_engine", "settle", "awaited_until", "call", "check", "crossing",
                 "ended", "error", "lane", "place", "value", "what")

    def __init__(self, engine, lane, what, value=None, settle=None, call=None):
        self._engine = engine
        self.call = call or what  # the call as all ranks must make it; `what` may name a bucket
        self.place = -1  # in the lane's order, once submitted
        self.value = value
        self.settle = settle  # called by the first that waits; again if that was interrupted
        self.check = None  # in debug mode: raises Disagreement if the ranks' calls differ
        self.crossing = None  # of tensors on a device: the Crossing
        self.lane = lane
        self.what = what
        self.ended = False
        self.error = None
        self.awaited_until = 0.0  # the deadline of who waits for it with one of its own

    def done(self):
        """Return whether the collective has completed or failed. Never blocks or raises."""
        if not self.ended:
            self._engine.poll()
        if self.crossing is not None and self.ended and self.error is None:
            try:
                return self.crossing.arrived()
            except Broken:
                return True  # `wait` says why
        return self.ended

    def wait(self, timeout=None, block=False):
        """Wait for the collective. For a device tensor, make the current stream wait for it.

        Args:
            timeout: Seconds to wait. Default: the timeout of `init`.
            block: For a device tensor, also block the host until the result is on the device.

        Raises:
            Error: `Timeout`, `PeerFailed` or `Broken`; each leaves the Communicator unusable.
        """
        if self.check is not None:
            check, self.check = self.check, None
            check()
        waits = self.crossing is None or block or timeout is not None
        if not self.ended and (waits or not self._engine.let_stream_wait(self)):
            self._engine.wait(self, timeout)
            self.awaited_until = 0.0  # it may serve again, see `Bound.start`
        if self.error is not None:
            raise self.error
        if self.crossing is not None:
            self.crossing.order()
        settle = self.settle
        if settle is not None:
            settle()
            self.settle = None
            if self.crossing is not None:
                self.crossing.extend()
        if block and self.crossing is not None:
            self.crossing.block(self._engine.timeout if timeout is None else timeout)

    def fail(self, cause):
        """It has ended badly: tell who waits. With the engine's lock."""
        self.error = cause
        if self.crossing is not None:
            self.crossing.give_up()
        self.ended = True

    def result(self):
        """Wait, and return what the blocking call would have returned."""
        self.wait()
        return self.value


class Operation:
    """One entry of a lane: a plan and its buffer, or a call of the MPI library.

    What is on a device is a `crossing.Crossing`, with the same methods.
    """

    alone = False  # whether nothing else of its lane may be under way beside it
    held = False   # whether it cannot start yet; `held_by` then says what it waits for
    host_driven = True  # the host moves the data, and not a kernel
    begun = None
    timed_from = None  # when its timeout starts, on `run_clock`; the fast path needs none
    queued = None  # when it was submitted, if the trace is on
    run = None     # what is under way; of several stages, the first
    _progress = None

    def __init__(self, work, plan=None, address=0, call=None, keep=None, prepared=None,
                 finish=None):
        self.work = work
        self.plan = plan
        self.address = address
        self.call = call  # () -> library.Call, posted by the driver
        self.finish = finish  # called by the driver when it has ended well
        self.keep = keep  # the buffer's owner: must outlive the transfer
        self.prepared = prepared  # for a plan that is done often: see `Engine.prepare`
        # whether it is prepared and calls no MPI, in which a thread can be stuck
        self.local = prepared is not None and (plan.shared or plan.rests)
        self._staged = prepared is None and isinstance(plan, Staged)

    @property
    def single(self):
        """Whether `run_alone` can do it."""
        return self.plan.sequential if self._staged else self.plan is not None

    @property
    def quick(self):
        """Whether it takes but a moment to start."""
        return not self._staged and self.single and (self.plan.shared or not self.plan.prescale)

    def guard_operand(self):
        """Have `Work.wait` check that the tensor is still where the result is written."""
        if self.work.settle is None and self.address and storage.is_tensor(self.keep):
            self.work.settle = storage.guard(self.keep, self.address, self.work.what)

    def start(self, runner):
        """Start what may start: all of it, or those stages whose turn has come; return the Runs."""
        if self._staged:
            self._progress = self._progress or Progress(self.plan.stages)
            runs = [self._progress.begun(stage, self._start(runner, stage.plan, stage.offset))
                    for stage in self._progress.ready()]
            self.run = self._progress.oldest
            return runs
        if self.plan is not None:
            self.run = self._start(runner, self.plan, 0)
        else:
            call = self.call()
            self.finish = call.finish
            self.run = runner.start_request(call.request, self.work.what)
        return [self.run]

    def run_alone(self, runner, seconds, spin):
        """Do it while nothing else is under way; return whether it has ended well.

        Else `run` goes on, or has failed. What is prepared can do without this.
        """
        if not self._staged:
            self.run = runner.run(*self._arguments(self.plan, 0), seconds, spin)
            return self.run is None
        for stage in self.plan.stages:
            self.run = runner.run(*self._arguments(stage.plan, stage.offset), seconds, spin)
            if self.run is not None:
                self._progress = Progress(self.plan.stages)
                self._progress.resume(stage, self.run)
                return False
        return True

    def _start(self, runner, plan, offset):
        return runner.start(*self._arguments(plan, offset))

    def _arguments(self, plan, offset):
        lane, place = self.work.lane, self.work.place
        where = lane.slots_of(place) if plan.shared else lane.comm
        return plan, self.address + offset, where, place % TAGS

    def end(self, run):
        """Note that `run` has ended well; return whether that was all."""
        if self._progress is not None and not self._progress.end(run):
            return False
        self.run = self._progress = None  # which an operation that is kept need not keep
        if self.finish is not None:
            self.finish()
        return True


class Lane:
    """A first-in-first-out order of operations on a duplicated communicator.

    window: how many operations may be under way at once. They are told apart by their tag, which is
    their place in the order, the same on all ranks because the order is.
    """

    alike = True  # whether all ranks make the same calls in it, so that a difference is a mistake
    mpi_only = False  # whether device tensors go over MPI even where there is NCCL
    timer = None  # a `LinkTimer` that records its transfers

    def __init__(self, engine, comm, name, window=1, ranks=(), slots=None):
        self.engine = engine
        self.comm = comm
        self.slots = slots  # shared by this node's ranks, see `slots_of`; None: messages only
        self.name = name
        self.ranks = ranks  # the job's numbers of the communicator's ranks
        self.window = window
        self.queue = deque()
        self.active = []
        again = getattr(engine, "again", None)
        self.books = CallLog() if again is None else again.Books()
        self.twin = None  # in debug mode: the lane that compares this one's calls
        self.waited = 0.0  # seconds in which a thread had nothing to do but wait for this lane

    @property
    def place(self):
        """How many operations it has had."""
        return self.books.place

    @property
    def digest(self):
        """The digest of every call so far, compared between ranks by the control word."""
        return self.books.digest

    def ready(self):
        """Say whether the next of the queue may start: within `window` of the oldest under way."""
        if not self.active:
            return True
        following, last = self.queue[0], self.active[-1]
        return (following.work.place < self.active[0].work.place + self.window
                and not (following.alone or last.alone))

    def slots_of(self, place):
        """Return the slots through which the operation in this place exchanges.

        On one node there is one set, which serves the operations in the order in which they start.
        On several each place of the window has its own: an operation comes back to its slots after
        messages, when the ranks of a node no longer agree whether a later one has begun.
        """
        return self.slots[place % len(self.slots)]

    def all(self):
        """Return what has begun, what rests included, and what is queued."""
        resting = self.engine.resting
        rests = [resting] if resting is not None and resting.work.lane is self else []
        return [*self.active, *rests, *self.queue]

    def idle(self):
        """Say whether nothing is queued or under way."""
        return not self.all()

    def drain(self):
        """Return when everything submitted so far has ended, streams that wait for it included."""
        works = [operation.work for operation in self.all()]
        for work in filter(None, works):  # what crosses to a device lets go of its own as it ends
            work.wait(block=True)

    def give_up(self):
        """The process ends by an exception: let go of streams that wait for what will not come.

        Without the engine's lock, which a thread that is stuck in MPI may have.
        """
        for operation in (*self.active, *self.queue):
            work = operation.work
            if work is not None and work.crossing is not None:
                work.crossing.give_up()

    def close(self):
        """Free the slots. Local; nothing may be submitted any more."""
        for slots in self.slots or ():
            slots.close()


def describe(work, run=None):
    """Say what `work` is doing: lane, verb or bucket, algorithm, round, awaited peer."""
    text = f"{work.lane.name} lane, {work.what}"
    if run is None:
        operation = next((o for o in work.lane.active if o.work is work), None)
        if operation is not None and operation.held:
            return f"{text}, awaiting {operation.held_by}"
        run = operation and operation.run
    if run is None:
        return f"{text}, not started ({len(work.lane.active)} before it in its lane)"
    if run.plan is not None:
        text += f", {run.plan.algorithm}, round {run.round + 1} of {run.rounds}"
    peer, ranks = run.peer, work.lane.ranks  # read once: the run may end meanwhile
    if peer is None:
        return text
    return f"{text}, awaiting rank {ranks[peer] if ranks else peer}"


def failure(error, work=None):
    """Return the cause of what is broken by `error`, which is none of ours."""
    if isinstance(error, Exception):
        return PeerFailed(f"the MPI library failed: {type(error).__name__}: {error}")
    return Broken(f"{work.what}: interrupted by {type(error).__name__}; the other ranks wait for "
                  "this one")


def hidden(run, neighbours):
    """Return the failure that a library's call may have kept to itself, or None."""
    gone = neighbours.gone() if run.plan is None and neighbours is not None else ()
    if gone:
        return f"rank {gone[0]}'s process is gone, so the MPI library's result is invalid"
    return None
