"""Alone: the way of an operation beside which nothing is under way, with as little as can be.

Most calls are of this kind, and many are short: what they take beyond their exchange is Python. So
such an operation is in none of the engine's tables unless it has to be.

    Engine.submit, do --> ended
                 |---> under way like any other, see `rouse`
                 '---> resting: it is begun, and the other ranks need no more of this one. Who waits
                       for it goes on with it; whatever else is to happen first ends or rouses it.
                       Only `Engine.resting` knows of it.

The engine's lock is held on both sides of each function but `go_on`.
"""

from __future__ import annotations

from threading import get_ident
from time import monotonic
from typing import Any

from mpitrain import trace
from mpitrain.executors.engine import traced
from mpitrain.executors.engine.lane import TAGS, Operation, Work, failure
from mpitrain.executors.engine.seat import SLICE
from mpitrain.executors.runners.prepared import AT_ONCE, BRIEFLY, PATIENTLY


def lose(engine: Any, lane: Any, operation: Any, begun: bool, error: BaseException) -> None:
    """`error` came as the operation was submitted: break the engine if it has begun, or may have.

    Raise the error, unless who waits is told.
    """
    drives = engine.seat.driver == get_ident()
    if begun or drives:
        lane.active.append(operation)
        engine._break(failure(error, operation.work))
        if drives:
            engine.seat.leave()
        if isinstance(error, Exception):
            return
    raise error


def enter(engine: Any, lane: Any, operation: Any, waits: int, begun: bool) -> None:
    """Let an operation be under way, or queued until it can. begun: it is, and nothing else.

    waits: its thread will, and then drives. Else, if nobody drives and all others have begun, it
    starts here: to wake a thread takes longer.
    """
    seat, work = engine.seat, operation.work
    work.ended, operation.run = False, None  # it may have served before: see `Call.do`
    if not waits and isinstance(operation, Operation):
        operation.guard_operand()
    operation.queued = monotonic() if trace.on else None
    if begun and not waits and operation.plan.rests:
        engine.resting, operation.begun = operation, monotonic()
        seat.rest()
        return
    engine.pending += 1
    free = seat.driver is None
    if waits and free and engine.pending == 1 and operation.single:
        since = monotonic()
        do(engine, lane, operation, True)
        lane.waited += monotonic() - since
        if trace.on:
            traced.waited(work, since, monotonic())
        return
    if begun:
        operation.begun = monotonic()
        lane.active.append(operation)
        _join(engine, operation)
        seat.leave()
        return
    free = free and not waits and operation.quick and seat.background and not seat.claims
    if free and engine.pending == 1:
        do(engine, lane, operation, False)
        return
    lane.queue.append(operation)
    if waits:
        if seat.driver is not None:
            seat.call()
    elif free and engine.pending - 1 == len(engine._underway):
        engine._look()
    elif seat.driver is None or (lane.queue[0] is operation and lane.ready()):
        seat.call()  # else who drives comes by when it can start, for something has ended


def do(engine: Any, lane: Any, operation: Any, patient: bool) -> None:
    """Do the only operation there is: for a SLICE at most if `patient`, else what goes at once.

    What has begun goes on. The lock is not held while C or MPI has it.
    """
    seat, work, prepared = engine.seat, operation.work, operation.prepared
    seat.driver = get_ident()
    operation.begun = monotonic()
    lane.active.append(operation)
    try:
        seat.lock.release()  # within: a signal's exception may follow at once
        if prepared is not None:
            ended = prepared.start(
                operation.address, PATIENTLY if patient else AT_ONCE, work.place % TAGS
            )
        else:
            ended = operation.run_alone(engine.runner, SLICE * patient, engine.spin)
    finally:
        seat.lock.acquire()
    if engine.broken is None:  # else another thread has, meanwhile
        if ended:
            engine._finish(operation)
            if not engine.pending:
                seat.vacate()
                return
        else:
            _join(engine, operation)
    seat.leave()


def again(engine: Any, lane: Any, operation: Any, digest: int) -> Any:
    """Return what does `operation` in `lane`, where it is alone, with next to no Python, or None.

    That is an Again of native/again.c. It does nothing if anything else is under way.
    digest: of the call, for `Books.compare`.
    """
    if engine.again is None or not operation.local or lane.twin is not None:
        return None
    return engine.again.Again(lane, operation, digest)


def begun(
    engine: Any, lane: Any, operation: Any, waits: bool, address: int, owner: Any, what: str | None
) -> Any:
    """Let what native/again.c has begun, and not ended, be under way; return its Work.

    owner: of the memory at `address`, for which it takes another Operation like this one; None: it
    is this one. what: names the operand.
    """
    try:
        if owner is not None:
            call = operation.work.call
            operation = Operation(
                Work(engine, lane, what or call, owner, None, call),
                operation.plan,
                address,
                None,
                owner,
                operation.prepared,
            )
        operation.work.place = lane.place - 1
        enter(engine, lane, operation, waits, True)
    except BaseException as error:  # as in `Engine.submit`
        lose(engine, lane, operation, True, error)
    return operation.work


def rouse(engine: Any, operation: Any) -> None:
    """Let an operation that has rested be under way like any other."""
    engine.resting = None
    engine.pending += 1
    operation.work.lane.active.append(operation)
    _join(engine, operation)


def _join(engine: Any, operation: Any) -> None:
    """Let an operation that has begun alone be advanced with the others."""
    if operation.run is None:
        operation.run = operation.prepared.run()
    engine._underway.add(operation.run, operation)
    if operation.run.state != "active":
        engine._end(operation.run)


def look(engine: Any) -> None:
    """Another call comes: end what rests, as by now it mostly can, or rouse it."""
    if _ends(engine, AT_ONCE):
        engine.seat.tell()
    else:
        rouse(engine, engine.resting)


def go_on(engine: Any, work: Any) -> None:
    """If it is `work` that rests, go on with it until it has ended or a SLICE has passed.

    Without the lock.
    """
    lock = engine.seat.lock
    try:
        lock.acquire()
        operation = engine.resting
        if operation is not None and operation.work is work and not _ends(engine, BRIEFLY):
            _patiently(engine, operation)
    finally:
        try:
            lock.release()  # see `Engine.submit`
        except RuntimeError:
            pass


def _ends(engine: Any, way: int) -> bool:
    """Go on with what rests; return whether it has ended. An interrupt loses nothing."""
    operation = engine.resting
    if not (operation.prepared.ended or operation.prepared.go_on(way)):
        return False
    operation.work.ended = True
    engine.resting = None
    return True


def _patiently(engine: Any, operation: Any) -> None:
    """Go on with what rests for a SLICE at most, as the driver. An interrupt loses nothing."""
    seat, lane, me = engine.seat, operation.work.lane, get_ident()
    engine.resting, seat.driver = None, me
    engine.pending += 1
    lane.active += [operation]  # no call, after which an interrupt might follow
    try:
        try:
            seat.lock.release()  # within: see `do`
            operation.prepared.go_on(PATIENTLY)
        finally:
            seat.lock.acquire()
    finally:
        if engine.broken is None:
            if operation.prepared.ended:
                engine._finish(operation)
            else:
                _join(engine, operation)
        seat.leave()
