"""The engine's fast path, for an operation that is the only one in flight.

Most collectives are such operations, and their overhead is Python time. So they enter the engine's
tables only if they must. After `Engine.submit` an operation is in one of three states:

    ended
    active    advanced together with all others by the driver, the thread that calls MPI
    resting   started, and the other ranks need nothing more from this one. Only `Engine.resting`
              refers to it. A wait resumes it; any other call first completes or activates it.

Callers hold the engine's lock, except for `wait_resting`.
"""

from __future__ import annotations

from threading import get_ident
from time import monotonic
from typing import TYPE_CHECKING, Any

from mpitrain import trace
from mpitrain.executors.engine import traced
from mpitrain.executors.engine.lane import TAGS, Lane, Operation, Work, failure
from mpitrain.executors.engine.seat import SLICE
from mpitrain.executors.runners.prepared import AT_ONCE, BRIEFLY, PATIENTLY

if TYPE_CHECKING:
    from mpitrain.executors.engine.engine import Engine


def enqueue(engine: Engine, lane: Lane, operation: Any, blocking: int, started: bool) -> None:
    """Start an operation, or queue it until it can start.

    A blocking caller becomes the driver. A non-blocking operation also starts on this thread if
    there is no driver and nothing is queued, because waking a thread takes longer.

    With `started`, the caller has started it already. The first case that applies:

        started, not blocking, and its plan rests    it becomes the resting operation
        blocking, `single`, and the engine is idle   this thread drives it alone
        started                                      it becomes active, for any driver
        `may_start_here`, and the engine is idle     this thread starts it alone
        otherwise                                    it is queued on its channel

    The cases are not functions of their own, because every call adds to a collective's latency.
    """
    seat, work = engine.seat, operation.work
    work.ended, operation.run = False, None  # `Call.run` reuses operations
    if not blocking and isinstance(operation, Operation):  # not a device transfer
        operation.guard_operand()
    operation.queued = monotonic() if trace.on else None
    if started and not blocking and operation.plan.rests:
        engine.resting, operation.begun = operation, monotonic()
        seat.rest()
        return
    engine.pending += 1
    has_no_driver = seat.driver is None
    if blocking and has_no_driver and engine.pending == 1 and operation.single:
        since = monotonic()
        run_inline(engine, lane, operation, True)
        lane.waited += monotonic() - since
        if trace.on:
            traced.waited(work, since, monotonic())
        return
    if started:
        operation.begun = monotonic()
        lane.active.append(operation)
        _track(engine, operation)
        seat.leave()
        return
    may_start_here = (
        has_no_driver
        and not blocking
        and operation.quick
        and seat.background  # a thread that can go on with it
        and not seat.claims  # no other thread is about to drive
    )
    if may_start_here and engine.pending == 1:
        run_inline(engine, lane, operation, False)
        return
    lane.queue.append(operation)
    if blocking:
        if seat.driver is not None:
            seat.call()
    elif may_start_here and engine.pending - 1 == len(engine._underway):  # all others run
        engine._look()
    elif seat.driver is None or (lane.queue[0] is operation and lane.ready()):
        seat.call()  # otherwise the driver starts it when an earlier operation ends


def fail_submit(
    engine: Engine, lane: Lane, operation: Operation, started: bool, error: BaseException
) -> None:
    """Break the engine if the operation may have started. Raise `error` unless `wait` will."""
    driving = engine.seat.driver == get_ident()
    if started or driving:
        lane.active.append(operation)
        engine.fail_all(failure(error, operation.work))
        if driving:
            engine.seat.leave()
        if isinstance(error, Exception):
            return
    raise error


def run_inline(engine: Engine, lane: Lane, operation: Any, blocking: bool) -> None:
    """Advance the only operation, for up to a SLICE if `blocking`. C and MPI run unlocked."""
    seat, prepared = engine.seat, operation.prepared
    seat.driver = get_ident()
    operation.begun = monotonic()
    lane.active.append(operation)
    try:
        seat.lock.release()  # inside the try, because a signal handler may raise right after it
        if prepared is not None:
            mode = PATIENTLY if blocking else AT_ONCE
            ended = prepared.start(operation.address, mode, operation.work.place % TAGS)
        else:
            ended = operation.run_alone(engine.runner, SLICE * blocking, engine.spin)
    finally:
        seat.lock.acquire()
    if engine.broken is None:  # another thread may have broken it meanwhile
        if ended:
            engine._finish(operation)
            if not engine.pending:
                seat.vacate()
                return
        else:
            _track(engine, operation)
    seat.leave()


def make_shortcut(engine: Engine, lane: Lane, operation: Operation, digest: int) -> Any:
    """Return an `Again` of native/again.c, which repeats `operation` from C on an idle engine."""
    if engine.again is None or not operation.local or lane.twin is not None:
        return None
    return engine.again.Again(lane, operation, digest)


def adopt_started(
    engine: Engine,
    lane: Lane,
    operation: Operation,
    blocking: bool,
    address: int,
    owner: object,
    what: str | None,
) -> Work:
    """Take over what native/again.c started; with an `owner`, as a new operation on `address`."""
    try:
        if owner is not None:
            call = operation.work.call
            work = Work(engine, lane, what or call, owner, None, call)
            operation = Operation(work, operation.plan, address, None, owner, operation.prepared)
        operation.work.place = lane.place - 1
        enqueue(engine, lane, operation, blocking, True)
    except BaseException as error:
        fail_submit(engine, lane, operation, True, error)
    return operation.work


def activate(engine: Engine, operation: Operation) -> None:
    """Make the resting operation an active one."""
    engine.resting = None
    engine.pending += 1
    operation.work.lane.active.append(operation)
    _track(engine, operation)


def _track(engine: Engine, operation: Any) -> None:
    """Enter a started operation into the table that the driver advances."""
    if operation.run is None:
        operation.run = operation.prepared.run()
    engine._underway.add(operation.run, operation)
    if operation.run.state != "active":
        engine._end(operation.run)


def poll_resting(engine: Engine) -> None:
    """Before another call, complete the resting operation, which usually works, or activate it."""
    if _try_complete(engine, AT_ONCE):
        engine.seat.tell()
    else:
        activate(engine, engine.resting)


def wait_resting(engine: Engine, work: Work) -> None:
    """If `work` is resting, advance it until it ends or a SLICE has passed."""
    lock = engine.seat.lock
    try:
        lock.acquire()
        operation = engine.resting
        if operation is not None and operation.work is work and not _try_complete(engine, BRIEFLY):
            _drive_resting(engine, operation)
    finally:
        try:
            lock.release()
        except RuntimeError:  # an interrupt came before the lock was acquired
            pass


def _try_complete(engine: Engine, mode: int) -> bool:
    """Advance the resting operation and return whether it has ended. Safe to interrupt."""
    operation = engine.resting
    if not (operation.prepared.ended or operation.prepared.resume(mode)):
        return False
    operation.work.ended = True
    engine.resting = None
    return True


def _drive_resting(engine: Engine, operation: Operation) -> None:
    """Advance the resting operation as the driver, for up to a SLICE. Safe to interrupt."""
    seat = engine.seat
    lane = operation.work.lane
    thread = get_ident()
    engine.resting, seat.driver = None, thread
    engine.pending += 1
    lane.active += [operation]  # not append(): an interrupt can follow any call
    try:
        try:
            seat.lock.release()  # inside the try, as in `run_inline`
            operation.prepared.resume(PATIENTLY)
        finally:
            seat.lock.acquire()
    finally:
        if engine.broken is None:
            if operation.prepared.ended:
                engine._finish(operation)
            else:
                _track(engine, operation)
        seat.leave()
