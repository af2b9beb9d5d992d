"""The engine on a runner made of gates: order, lanes, windows, and which thread drives; no MPI.

Deadlines, errors and interrupts: see test_engine_failures.
"""

import threading
import time

import pytest
from gates import Plan, Prepared, interrupt_release, make_engine, opened, submit, submit_resting
from patience import PATIENCE, until

from mpitrain.executors.engine import seat
from mpitrain.executors.engine.lane import Operation, Work


def test_a_lane_begins_its_operations_in_order_with_their_place_as_tag():
    engine, runner = make_engine()
    works = [submit(engine, engine.lanes[0], opened()) for _ in range(5)]
    works[-1].wait()
    assert [tag for _, tag, _ in runner.begun] == [0, 1, 2, 3, 4]
    assert [plan for _, _, plan in runner.begun] == [work.result() for work in works]
    engine.close()


def test_a_blocked_lane_does_not_block_another():
    engine, _ = make_engine(lanes=2)
    stuck = submit(engine, engine.lanes[0], Plan())
    free = submit(engine, engine.lanes[1], opened())
    free.wait()
    assert not stuck.ended
    stuck.value.gate.set()
    stuck.wait()
    engine.close()


@pytest.mark.parametrize("window", [1, 2, 3])
def test_a_window_bounds_what_a_lane_has_under_way(window):
    engine, runner = make_engine(window=window, background=False)
    works = [submit(engine, engine.lanes[0], Plan()) for _ in range(5)]
    works[0].value.gate.set()
    works[0].wait()
    assert len(runner.begun) == window
    for work in works:
        work.value.gate.set()
    works[-1].wait()
    assert len(runner.begun) == 5


def test_without_a_background_thread_work_moves_only_inside_wait():
    engine, runner = make_engine(background=False)
    work = submit(engine, engine.lanes[0], opened())
    assert runner.begun == []
    work.wait()
    assert runner.threads == {threading.current_thread().name}


def test_where_no_thread_can_be_started_work_moves_inside_wait(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    engine, runner = make_engine()
    submit(engine, engine.lanes[0], opened()).wait()
    assert runner.threads == {threading.current_thread().name}
    engine.close()


def test_with_a_background_thread_work_ends_while_nobody_waits():
    engine, runner = make_engine()
    work = submit(engine, engine.lanes[0], Plan())
    assert not work.ended
    work.value.gate.set()
    until(lambda: work.ended)
    assert "mpitrain engine" in runner.threads
    engine.close()


def test_what_serves_again_is_awaited_without_the_deadline_of_the_last_wait():
    engine, runner = make_engine(background=False)
    operation = Operation(Work(engine, engine.lanes[0], "test"), opened())
    advance, awaited = runner.advance, []
    runner.advance = lambda *args: awaited.append(engine.seat.awaited) or advance(*args)
    for timeout in (seat.SHORT_WAIT, None):
        engine.submit(engine.lanes[0], operation).wait(timeout)
    assert awaited == [None, operation.work]


def test_what_ends_at_once_needs_no_other_thread():
    engine, runner = make_engine()
    assert submit(engine, engine.lanes[0], opened()).ended
    assert runner.threads == {threading.current_thread().name}
    assert engine.seat._thread is None
    engine.close()


@pytest.mark.usefixtures("either")
def test_what_other_ranks_do_not_wait_for_wakes_no_thread_for_a_moment(monkeypatch):
    monkeypatch.setattr(seat, "SLICE", PATIENCE)
    monkeypatch.setattr(Prepared, "moment", PATIENCE)
    engine, runner = make_engine()
    for _ in range(3):
        work = submit_resting(engine, engine.lanes[0], Plan())
        threading.Timer(0.01, work.value.gate.set).start()
        work.wait()
    assert runner.threads == {threading.current_thread().name}
    engine.close()


@pytest.mark.usefixtures("either")
def test_what_other_ranks_do_not_wait_for_ends_though_nobody_waits():
    engine, runner = make_engine()
    work = submit_resting(engine, engine.lanes[0], Plan())
    work.value.gate.set()
    until(lambda: work.ended)
    assert "mpitrain engine" in runner.threads
    engine.close()


@pytest.mark.parametrize("where", ["in C", "as the lock is released"])
def test_an_interrupt_in_a_wait_for_what_rests_loses_nothing(where):
    engine, runner = make_engine()
    work = submit_resting(engine, engine.lanes[0], Plan())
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
    assert engine.lanes[0].idle() and engine.broken is None
    engine.close()


@pytest.mark.usefixtures("either")
def test_what_rests_longer_than_a_moment_or_is_followed_ends_like_any_other():
    engine, _ = make_engine()
    first = submit_resting(engine, engine.lanes[0], Plan())
    second = submit_resting(engine, engine.lanes[0], Plan())
    threading.Timer(0.15, first.value.gate.set).start()
    second.value.gate.set()
    first.wait()
    second.wait()
    third = submit_resting(engine, engine.lanes[0], Plan())
    threading.Timer(0.15, third.value.gate.set).start()
    third.wait()
    assert engine.lanes[0].idle() and not engine.pending


@pytest.mark.usefixtures("either")
def test_what_rests_and_can_end_does_so_when_the_next_call_comes():
    engine, runner = make_engine()
    first = submit_resting(engine, engine.lanes[0], Plan())
    first.value.gate.set()
    second = submit_resting(engine, engine.lanes[0], opened())
    assert first.ended and second.ended
    assert runner.threads == {threading.current_thread().name}
    engine.close()


def test_who_drives_is_not_disturbed_for_what_cannot_start_yet():
    engine, _ = make_engine(lanes=2)
    first = submit(engine, engine.lanes[0], Plan())
    until(lambda: engine.seat.in_background)
    called, wake = [], engine.seat._wake
    engine.seat._wake = lambda: (called.append(True), wake())
    second = submit(engine, engine.lanes[0], opened())
    assert not called
    other = submit(engine, engine.lanes[1], Plan())
    assert called
    first.value.gate.set()
    other.value.gate.set()
    second.wait()
    other.wait()
    engine.close()


@pytest.mark.usefixtures("either")
def test_what_follows_something_at_rest_has_a_driver_at_once(monkeypatch):
    monkeypatch.setattr(seat, "SLICE", 10 * PATIENCE)
    engine, runner = make_engine(lanes=2)
    submit_resting(engine, engine.lanes[0], Plan())
    submit(engine, engine.lanes[1], Plan())
    until(lambda: "mpitrain engine" in runner.threads)
    engine.close()


def test_a_waiting_thread_takes_over_from_the_background_thread():
    engine, runner = make_engine()
    work = submit(engine, engine.lanes[0], Plan())
    until(lambda: "mpitrain engine" in runner.threads)  # it begins when the system lets it
    runner.threads.clear()
    me = threading.current_thread().name

    def open_gate():
        until(lambda: me in runner.threads)
        work.value.gate.set()

    threading.Thread(target=open_gate, daemon=True).start()
    work.wait()
    assert me in runner.threads
    engine.close()


@pytest.mark.parametrize("where", ["driving", "locked"])
def test_a_finalizer_that_waits_is_put_off_while_its_thread_is_within_the_engine(where):
    """The garbage collector may run it anywhere: there the thread would wait for itself."""
    engine, runner = make_engine()
    old, new = submit(engine, engine.lanes[0], Plan()), opened()
    finalizer, seen = (lambda: (old.wait(), seen.append("finalized"))), []

    def collect():
        engine.seat.outside(finalizer)
        seen.append("collected")

    if where == "driving":
        engine.exclusively(collect, "a call of MPI")
    else:
        with engine._lock:
            collect()
    assert seen == ["collected"]
    old.value.gate.set()
    submit(engine, engine.lanes[0], new).wait()
    assert seen == ["collected", "finalized"]
    engine.seat.outside(lambda: seen.append("at once"))
    assert seen[-1] == "at once"
    engine.close()


def test_many_threads_wait_at_once_with_one_driver():
    engine, runner = make_engine(lanes=6)
    works = [submit(engine, lane, Plan()) for lane in engine.lanes]
    threads = [threading.Thread(target=work.wait) for work in works]
    for thread in threads:
        thread.start()
    for work in reversed(works):
        work.value.gate.set()
    for thread in threads:
        thread.join(PATIENCE)
    assert all(work.ended and work.error is None for work in works)
    engine.close()


def test_the_background_thread_goes_on_when_all_that_waited_have_left():
    engine, _ = make_engine(lanes=3)
    both, later = Plan(), Plan()
    wait = engine.seat.changed.wait

    def wait_and_come_last(timeout=None):
        wait(timeout)
        if timeout is not None:
            engine._lock.release()
            time.sleep(0.05)
            engine._lock.acquire()

    engine.seat.changed.wait = wait_and_come_last
    works = [
        submit(engine, lane, plan)
        for lane, plan in zip(engine.lanes, (both, both, later), strict=True)
    ]
    threads = [threading.Thread(target=work.wait) for work in works[:2]]
    for thread in threads:
        thread.start()
    until(lambda: engine.seat.claims and engine.seat.driver and not engine.seat.in_background)
    both.gate.set()
    for thread in threads:
        thread.join(PATIENCE)
    later.gate.set()
    until(lambda: works[2].ended)
    engine.close()


def test_a_thread_that_waits_gives_way_to_an_exclusive_call():
    """It may wait for what other ranks send only after that call."""
    engine, runner = make_engine(background=False)
    work = submit(engine, engine.lanes[0], Plan())
    thread = threading.Thread(target=work.wait)
    thread.start()
    until(lambda: runner.inside)
    assert engine.exclusively(lambda: runner.inside, "a test") == 0  # else it is given up
    assert not work.ended
    work.value.gate.set()
    thread.join(PATIENCE)
    assert work.ended and work.error is None
    engine.close()
