"""The engine when something goes wrong: deadlines, errors, interrupts, and who is told; no MPI."""

import itertools
import threading
import time
from types import SimpleNamespace

import pytest
from gates import (
    Plan,
    interrupt,
    interrupt_release,
    lock_is_free,
    make_engine,
    opened,
    submit,
    submit_library,
    submit_resting,
)
from patience import PATIENCE, until

from mpitrain.comm.lanes import Bound
from mpitrain.errors import Broken, PeerFailed, Timeout
from mpitrain.executors.engine.call import Call
from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners import library


def test_a_deadline_breaks_the_engine_and_says_what_was_awaited():
    engine, _ = make_engine()
    work = submit(engine, engine.lanes[0], Plan())
    behind = submit(engine, engine.lanes[0], opened())
    with pytest.raises(Timeout, match=r"a lane, test, gate, round 1 of 1, awaiting rank 1.*0\.3 s"):
        work.wait(timeout=0.3)
    with pytest.raises(Timeout):
        behind.wait()
    with pytest.raises(Broken, match="failed earlier.*awaiting rank 1"):
        submit(engine, engine.lanes[0], opened())
    engine.close()


def test_the_engines_own_deadline_ends_work_that_nobody_waits_for():
    engine, _ = make_engine(timeout=0.3)
    work = submit(engine, engine.lanes[0], Plan())
    until(lambda: work.ended)
    assert isinstance(work.error, Timeout)
    engine.close()


def test_a_librarys_call_that_ends_well_is_void_once_a_process_of_the_node_is_gone():
    engine, _ = make_engine()
    gone = []
    engine.neighbours = SimpleNamespace(gone=lambda: gone)
    submit_library(engine, engine.lanes[0], opened()).wait()
    gone.append(2)
    submit(engine, engine.lanes[0], opened()).wait()  # our own algorithms report what has failed
    with pytest.raises(PeerFailed, match="a lane, test.*rank 2's process is gone.*invalid"):
        submit_library(engine, engine.lanes[0], opened()).wait()
    engine.close()


def test_a_failed_run_fails_everything_with_the_first_cause():
    engine, _ = make_engine(lanes=2)
    innocent = submit(engine, engine.lanes[1], Plan())
    bad = Plan(fails="connection lost")
    bad.gate.set()
    work = submit(engine, engine.lanes[0], bad)
    with pytest.raises(PeerFailed, match="connection lost"):
        work.wait()
    with pytest.raises(PeerFailed, match="connection lost"):
        innocent.wait()
    engine.close()


@pytest.mark.usefixtures("either")
def test_what_follows_something_at_rest_that_has_failed_is_refused_at_once():
    engine, _ = make_engine()
    work = submit_resting(engine, engine.lanes[0], Plan(fails="connection lost"))
    work.value.gate.set()
    with pytest.raises(Broken, match="connection lost"):
        submit_resting(engine, engine.lanes[0], Plan())
    with pytest.raises(PeerFailed, match="connection lost"):
        work.wait()
    engine.close()


@pytest.mark.parametrize("where", ["in C", "as the lock is released"])
def test_an_interrupt_in_a_wait_leaves_the_engine_usable(where):
    engine, runner = make_engine(background=False)
    work = submit(engine, engine.lanes[0], Plan())
    advance = runner.advance
    if where == "in C":
        runner.advance = lambda *_: (_ for _ in ()).throw(KeyboardInterrupt)
    else:
        interrupt_release(engine)
    with pytest.raises(KeyboardInterrupt):
        work.wait()
    runner.advance = advance
    work.value.gate.set()
    work.wait()


@pytest.mark.parametrize("taken", [False, True])
def test_an_interrupt_as_a_call_takes_the_lock_leaves_it_to_others(taken):
    engine, _ = make_engine(background=False)
    lock = engine._lock

    class Lock:
        def acquire(self):
            engine._lock = lock
            if taken:
                lock.acquire()
            raise KeyboardInterrupt

    engine._lock = Lock()
    with pytest.raises(KeyboardInterrupt):
        submit(engine, engine.lanes[0], opened())
    assert not lock._is_owned()
    submit(engine, engine.lanes[0], opened()).wait()


@pytest.mark.parametrize(
    "begin",
    [
        lambda engine, lane: submit_resting(engine, lane, opened()),
        lambda engine, lane: submit_resting(engine, lane, Plan()),
        lambda engine, lane: engine.run(lane, Operation(Work(engine, lane, "test"), opened())),
    ],
    ids=["ends at once", "rests", "blocks"],
)
def test_an_interrupt_anywhere_in_a_call_leaves_the_engine_free_or_broken(begin):
    for place in itertools.count():
        engine, runner = make_engine()
        lane = engine.lanes[0]
        interrupted = interrupt(place, lambda: begin(engine, lane))  # noqa: B023
        assert lock_is_free(engine), place
        for run in runner.active:
            run.gated.gate.set()
        if engine.broken is None:
            submit(engine, lane, opened()).wait(timeout=PATIENCE)
        engine.close()
        if not interrupted:
            break
    assert place > 5


def test_an_interrupt_anywhere_in_a_wait_for_what_rests_leaves_the_lock_to_others():
    for place in itertools.count():
        engine, _ = make_engine()
        work = submit_resting(engine, engine.lanes[0], Plan())
        work.value.gate.set()
        interrupted = interrupt(place, work.wait)
        assert lock_is_free(engine), place
        engine.close()
        if not interrupted:
            break
    assert place > 5


def test_a_blocking_call_waits_for_its_work_though_the_operation_has_let_go_of_it():
    engine, _ = make_engine(lanes=2)
    other = submit(engine, engine.lanes[1], Plan())  # so that another thread drives
    work = Work(engine, engine.lanes[0], "test")
    operation = Operation(work, call=lambda: library.Call(opened()))
    left = threading.Event()

    def leave():  # as `crossing.Delivered` does
        operation.work = None
        left.set()
        time.sleep(0.1)  # until `ended` says so

    work.crossing = SimpleNamespace(leave=leave)
    submitted = engine.submit
    engine.submit = lambda *arguments: (submitted(*arguments), left.wait(PATIENCE))[0]
    engine.run(engine.lanes[0], operation)
    other.value.gate.set()
    other.wait()
    engine.close()


def test_an_error_at_the_end_of_an_operation_reaches_whoever_waits():
    engine, _ = make_engine()
    operation = Operation(Work(engine, engine.lanes[0], "test"), plan := Plan())
    operation.finish = lambda: 1 // 0
    engine.submit(engine.lanes[0], operation)
    plan.gate.set()
    with pytest.raises(PeerFailed, match="ZeroDivisionError"):
        operation.work.wait()
    engine.close()


def test_a_deadline_in_one_thread_leaves_its_cause_to_the_thread_that_drives():
    engine, runner = make_engine(lanes=2, background=False)
    plan, raised = Plan(), []

    def drive():
        try:
            submit(engine, engine.lanes[0], plan).wait()
        except Exception as error:
            raised.append(error)

    thread = threading.Thread(target=drive)
    thread.start()
    until(lambda: runner.inside)
    engine._lock.acquire()
    plan.gate.set()
    until(lambda: not runner.inside)
    engine.fail_all(Timeout("the other thread's"))
    engine._lock.release()
    thread.join(PATIENCE)
    assert [type(error) for error in raised] == [Timeout]
    engine.close()


def test_a_blocking_call_that_ends_after_another_threads_deadline_raises_its_cause():
    engine, runner = make_engine(background=False)
    plan = opened()
    runner.run = lambda *_: (
        engine._lock.acquire()
        and (engine.fail_all(Timeout("the other thread's")) or engine._lock.release())
    )
    operation = Operation(Work(engine, engine.lanes[0], "test"), plan)
    engine.run(engine.lanes[0], operation)
    assert str(operation.work.error) == "the other thread's"
    assert engine.seat.driver is None


@pytest.mark.long
def test_a_wait_may_be_longer_than_the_engines_deadline():
    engine, _ = make_engine(timeout=0.2, background=False)  # else that thread may give it up first
    work = submit(engine, engine.lanes[0], Plan())
    threading.Timer(0.6, work.value.gate.set).start()
    work.wait(timeout=PATIENCE)
    assert work.error is None
    engine.close()


def test_an_exclusive_call_is_not_made_once_the_engine_has_broken():
    engine, _ = make_engine(background=False)
    engine.seat.driver = "another thread"

    def fail():
        with engine._lock:
            engine.fail_all(Timeout("too late"))
            engine.seat.driver = None

    threading.Timer(0.1, fail).start()
    with pytest.raises(Broken, match="too late"):
        engine.exclusively(lambda: pytest.fail("it was made"), "a test")


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
def test_an_interrupt_inside_a_blocking_call_breaks_the_engine_and_keeps_its_buffer(interrupt):
    engine, runner = make_engine(background=False)
    operation = Operation(Work(engine, engine.lanes[0], "sum"), Plan(), keep="the buffer")

    def left(*_):
        raise interrupt

    runner.run = left
    with pytest.raises(interrupt):
        engine.run(engine.lanes[0], operation)
    assert operation in engine._graveyard and engine.seat.driver is None
    for _ in range(2):
        with pytest.raises(Broken, match=f"sum: interrupted by {interrupt.__name__}"):
            submit(engine, engine.lanes[0], opened())
    engine.close()


def test_a_bound_call_that_was_interrupted_ends_before_the_next_begins():
    engine, runner = make_engine(background=False)
    lane, call = engine.lanes[0], Call("test", Plan())
    caller = SimpleNamespace(
        engine=engine,
        operation=lambda lane, call, span, value, what: Operation(
            Work(engine, lane, call.what, value), call.plan
        ),
    )
    bound = Bound(caller, lane, call, span=None, value="operand")
    start, alone = runner.start, []

    def start_alone(plan, address, comm, tag, *_):
        alone.append(not runner.active)
        return start(plan, address, comm, tag)

    runner.start = runner.run = start_alone
    advance, runner.advance = runner.advance, lambda *_: (_ for _ in ()).throw(KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        bound()
    runner.advance = advance
    call.plan.gate.set()
    assert bound() == "operand"
    assert alone == [True, True]
    assert lane.idle()
