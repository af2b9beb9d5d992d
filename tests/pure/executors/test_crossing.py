"""Crossings on a runner of gates and a device whose copies end when the test says so; no MPI."""

import gc
import threading
import weakref

import pytest
import torch
from by_hand import ByHand, cross
from gates import Plan, make_engine, opened, submit
from patience import until

from mpitrain.errors import Broken, Timeout


def test_copies_in_begin_at_the_call_and_each_copy_out_as_its_transfer_has_ended():
    engine, runner = make_engine(background=False)
    device, plans = ByHand(), [Plan(), Plan(), Plan()]
    work = cross(engine, device, plans)
    assert device.log == ["record", "in 0", "in 4", "in 8"]
    for number, plan in enumerate(plans):
        work.done()
        assert [begun for _, _, begun in runner.begun] == plans[: number + 1]
        plan.gate.set()
        work.done()
    work.wait()
    assert device.log[4:] == ["out 0", "out 4", "out 8", "order"]


def test_a_segment_is_not_sent_before_its_copy_has_ended():
    engine, runner = make_engine(background=False)
    device, plans = ByHand(ready=False), [opened(), opened()]
    work = cross(engine, device, plans)
    for _ in range(3):
        assert not work.done()
    assert runner.begun == []
    device.events[1][0] = True  # the first segment's copy; event 0 is the producer's
    for _ in range(3):
        assert not work.done()
    assert [plan for _, _, plan in runner.begun] == plans[:1]
    device.events[2][0] = True
    work.wait()
    assert [plan for _, _, plan in runner.begun] == plans


def test_done_waits_for_the_copy_to_the_device_and_wait_does_not():
    engine, _ = make_engine(background=False)
    device = ByHand()
    work = cross(engine, device, [opened()])
    device.ready = False
    work.wait()
    assert device.log[-1] == "order" and not work.done()
    with pytest.raises(Timeout, match="the copy to the device has not ended"):
        work.wait(timeout=0.01, block=True)
    device.events[-1][0] = True
    work.wait(block=True)
    assert work.done()


def test_it_is_alone_in_its_lane_whatever_the_window():
    engine, runner = make_engine(window=3, background=False)
    before, after = Plan(), opened()
    first = submit(engine, engine.lanes[0], before)
    work = cross(engine, ByHand(), [opened()])
    last = submit(engine, engine.lanes[0], after)
    last.done()
    assert [plan for _, _, plan in runner.begun] == [before]
    before.gate.set()
    last.wait()
    assert first.ended and work.ended and len(runner.begun) == 3


def test_a_copy_that_does_not_end_reaches_the_deadline_and_says_so():
    engine, _ = make_engine()
    work = cross(engine, ByHand(ready=False), [opened()])
    with pytest.raises(Timeout, match="a lane, test, awaiting the device: not ended"):
        work.wait(timeout=0.2)
    engine.close()


def test_the_engines_own_deadline_ends_a_copy_that_nobody_waits_for():
    engine, _ = make_engine(timeout=0.2)
    work = cross(engine, ByHand(ready=False), [opened()])
    until(lambda: work.ended)
    assert isinstance(work.error, Timeout)
    engine.close()


def test_the_end_waits_for_copies_while_others_of_the_lane_arrive():
    engine, _ = make_engine()
    device, plan = ByHand(), Plan()
    first, second = (cross(engine, device, [plan]) for plan in (plan, opened()))

    def ended(event):
        if first.ended and threading.current_thread() is threading.main_thread():
            until(lambda: second.ended)  # while this thread waits for a copy out
        return True

    device.ended = ended
    threading.Timer(0.05, plan.gate.set).start()
    engine.drain()
    assert first.done() and second.done()
    engine.close()


def test_an_error_of_the_device_breaks_the_engine_and_says_whose_it_is():
    engine, _ = make_engine()
    work = cross(engine, ByHand(fails="an illegal memory access"), [opened()])
    with pytest.raises(Broken, match="a lane, test: the device failed: RuntimeError: an illegal"):
        work.wait()
    assert isinstance(work.error, Broken)
    engine.close()


def test_host_memory_is_given_back_with_the_last_copy_out():
    engine, _ = make_engine()
    device = ByHand()
    lent = []
    device.host = lambda flat: lent.append(weakref.ref(found := torch.zeros_like(flat))) or found
    work = cross(engine, device, [opened(), opened()])
    work.wait()
    gc.collect()
    assert [one() for one in lent] == [None, None]
    assert device.returned is device.events[-1]
    assert work.done()
    engine.close()


def test_a_device_that_fails_after_the_transfer_is_told_by_the_wait_and_not_by_done():
    def fail(event):
        raise RuntimeError("an illegal address")

    engine, _ = make_engine()
    device = ByHand()
    work = cross(engine, device, [opened()])
    work.wait()
    device.ended = device.order = fail
    assert work.done()
    with pytest.raises(Broken, match="a lane, test: the device failed: RuntimeError: an illegal"):
        work.wait(block=True)
    engine.close()
