"""Gates in streams, on a device whose copies end when the test says so; no MPI, no device.

What CUDA does with them is asked by tests/gpu/cuda/test_gates.py.
"""

import ctypes
import functools
import gc
import threading
import weakref
from types import SimpleNamespace

import pytest
import torch
from by_hand import ByHand, cross
from gates import Plan, make_engine, opened
from patience import PATIENCE, until

from mpitrain.cli.transports.trial import check_stream_waits
from mpitrain.errors import Timeout
from mpitrain.executors.devices.gates import Gates
from mpitrain.executors.runners import native


def word_at(address):
    return ctypes.c_uint32.from_address(address)


class Streams(ByHand):
    """Notes what its streams are told; a copy in has ended as soon as it has begun."""

    name = "one"

    def words(self, count):
        return torch.zeros(count, dtype=torch.int32)

    def stream(self):
        return self.name

    def signal(self, address):
        word_at(address).value = 1

    def call(self, function, address):
        self.log.append(f"gate {'open' if word_at(address).value else 'shut'}")


@pytest.fixture
def device():
    """Gates whose C part is this file's; no test leaves one shut."""
    made = Gates(
        Streams(),
        SimpleNamespace(
            mt_gate=None,
            mt_gate_open=lambda address: word_at(address).__setattr__("value", 1),
            mt_is_set=lambda address: word_at(address).value,
        ),
    )
    yield made
    assert made.at_hand() and gc.isenabled()


def test_wait_returns_before_the_transfer_and_each_copy_has_its_gate(device):
    engine, _ = make_engine()
    plans = [Plan(), Plan()]
    work = cross(engine, device, plans)
    work.wait()
    assert not work.ended
    assert device.log == [
        "record",
        "in 0",
        "in 4",
        "order",
        "gate shut",
        "out 0",
        "order",
        "gate shut",
        "out 4",
        "order",
    ]
    assert not device.at_hand()
    for plan in plans:
        plan.gate.set()
    work.wait(block=True)
    assert device.at_hand()
    engine.close()


def test_a_copy_out_is_put_off_while_a_gate_is_shut(device):
    engine, _ = make_engine(lanes=2)
    slow = Plan()
    first = cross(engine, device, [slow])
    first.wait()
    second = cross(engine, device, [opened(), opened()], engine.lanes[1])
    until(lambda: second.ended)
    assert device.log.count("out 0") == 1  # the first's, behind its gate
    second.wait()
    assert device.log[-3:] == ["out 0", "out 4", "order"]
    slow.gate.set()
    first.wait(block=True)
    third = cross(engine, device, [opened()])
    until(lambda: third.ended)
    assert device.log[-1] == "out 0"  # begun by the engine, before anybody waits
    engine.close()


def test_a_second_stream_has_no_gates_while_the_first_has_shut_ones(device):
    engine, _ = make_engine(lanes=2)
    slow, other = Plan(), Plan()
    cross(engine, device, [slow]).wait()
    device._device.name = "two"
    work = cross(engine, device, [other], engine.lanes[1])
    threading.Timer(0.05, other.gate.set).start()
    work.wait()  # the host waits
    assert work.ended
    slow.gate.set()
    engine.drain()
    engine.close()


def test_a_transfer_that_fails_opens_the_gates_and_the_next_wait_says_why(device):
    engine, _ = make_engine()
    work = cross(engine, device, [Plan(), Plan()])
    work.wait()
    assert not device.at_hand()
    engine.timeout = 0.0
    until(lambda: work.ended)
    with pytest.raises(Timeout):
        work.wait()
    assert device.at_hand()
    engine.close()


def test_the_garbage_collector_rests_while_a_gate_is_shut_and_has_nothing_to_do(device):
    """It frees events in any thread, the engine's, too, which must not call the driver then."""
    engine, _ = make_engine()
    plan = Plan()
    work = cross(engine, device, [plan])
    work.wait()
    assert not gc.isenabled()
    plan.gate.set()
    work.wait(block=True)
    assert gc.isenabled()
    crossing = weakref.ref(work.crossing)
    engine.close()
    gc.disable()
    try:
        del work
        device.host(torch.zeros(1))  # a thread of the program comes by
        assert crossing() is None
    finally:
        gc.enable()


def test_an_engine_that_closes_waits_for_what_streams_wait_for(device):
    engine, _ = make_engine()
    plan = Plan()
    work = cross(engine, device, [plan])
    work.wait()
    threading.Timer(0.05, plan.gate.set).start()
    engine.drain()
    assert work.ended and device.at_hand()
    engine.close()


def test_without_a_thread_in_the_background_the_host_waits(device):
    engine, _ = make_engine(background=False)
    work = cross(engine, device, [opened()])
    work.wait()
    assert work.ended and "gate shut" not in device.log


def test_the_gate_in_c_returns_once_it_is_open():
    library = native.load()
    assert library, native.reason()
    word = ctypes.c_uint32(0)
    inside = threading.Thread(target=library.mt_gate, args=(ctypes.byref(word),))
    inside.start()
    inside.join(0.05)
    assert inside.is_alive() and not library.mt_is_set(ctypes.addressof(word))
    library.mt_gate_open(ctypes.addressof(word))
    inside.join(PATIENCE)
    assert not inside.is_alive() and library.mt_is_set(ctypes.addressof(word))


class Full(Exception):
    """A call waits for room in a stream and holds Python's lock: here a real program hangs."""


@pytest.mark.parametrize("holds", [None, "record", "query"])
def test_the_trial_finds_a_torch_that_waits_for_a_stream_with_pythons_lock(monkeypatch, holds):
    """A stream takes 1024 calls behind a gate; which of torch's calls then lets nobody open it."""
    behind = []

    class Event:
        def _call(self, name):
            behind.append(name)
            if name == holds and len(behind) > 1024:
                raise Full(name)

        record = functools.partialmethod(_call, "record")
        query = functools.partialmethod(_call, "query")

    def all_reduce(x, async_op=False):
        x.copy_(2 * x + 1)  # of rank 1, which has one more
        return SimpleNamespace(wait=behind.clear, ended=False)

    monkeypatch.setattr(torch.cuda, "Event", Event)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda: None)
    comm = SimpleNamespace(
        rank=0, size=2, device="cpu", barrier=lambda: None, all_reduce=all_reduce
    )
    if holds is None:
        assert check_stream_waits(comm) == ""
        return
    with pytest.raises(Full):
        check_stream_waits(comm)
