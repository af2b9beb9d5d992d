"""A runner made of gates instead of messages, and an engine on it; no MPI."""

import ctypes
import itertools
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from line_counts import without_gc
from patience import PATIENCE

from mpitrain.executors.engine.engine import Engine
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners import prepared
from mpitrain.executors.runners.library import Call
from mpitrain.executors.runners.prepared import AT_ONCE, BRIEFLY


class Run:
    def __init__(self, gated, plan=None):
        self.gated, self.plan, self.state, self.error, self.peer = gated, plan, "active", None, 1
        self.round, self.rounds = 0, 1


class Plan:
    """Ends when its gate opens; `fails` makes it end badly."""

    algorithm = "gate"
    shared = prescale = rests = False
    size = 2

    def __init__(self, fails=None):
        self.gate = threading.Event()
        self.fails = fails


class Prepared:
    """What a runner prepares for a Plan; by `entry`, native/again.c begins it, too."""

    moment = 0.1  # seconds that who waits goes on with it by itself

    def __init__(self, runner, plan):
        self.runner, self.plan, self.left, self.entry = runner, plan, None, None
        self.call = prepared.NativeCall()  # whose `left` says whether something is
        if runner.again is not None:
            self.ways = [
                ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p)(partial(self.do, way))
                for way in (AT_ONCE, BRIEFLY)
            ]
            self.entry = runner.again.Entry(
                ctypes.addressof(self.call),
                *(ctypes.cast(way, ctypes.c_void_p).value for way in self.ways),
                True,
            )

    def do(self, way, _=None):
        self.start(self.call.buffer, way)
        return self.call.left

    def start(self, address, way, tag=0):
        if self.call.left is not None:
            return self.resume(way)
        self.left = self.runner.run(self.plan, address, None, 0, self.moment * way, 0.0)
        self.call.left = None if self.ended else 64
        return self.ended

    def resume(self, way):
        self.runner.advance(self.moment * way, 0.0)
        self.call.left = None if self.ended else 64
        return self.ended

    ended = property(lambda self: self.left is None or self.left.state == "done")

    def run(self):
        self.call.left = None
        return self.left


class GateRunner:
    """Polls gates instead of MPI, and notes in which order plans began and in which thread."""

    again = None  # native/again.c, for the tests that ask for it: see `either`

    def __init__(self):
        self.active, self.begun, self.threads = [], [], set()
        self.woken = threading.Event()
        self.inside = 0

    def start(self, plan, address, comm, tag):
        self.begun.append((comm, tag, plan))
        self.active.append(Run(plan, plan))
        return self.active[-1]

    def start_request(self, request, what):
        self.active.append(Run(request))
        return self.active[-1]

    def run(self, plan, address, comm, tag, seconds, spin):
        run = self.start(plan, address, comm, tag)
        self.advance(seconds, spin)
        return None if run.state == "done" else run

    def advance(self, seconds, spin):
        self.inside += 1
        assert self.inside == 1, "two drivers at once"
        self.threads.add(threading.current_thread().name)
        deadline = time.monotonic() + seconds
        try:
            while True:
                ended = [run for run in self.active if run.gated.gate.is_set()]
                if ended or self.woken.is_set() or time.monotonic() > deadline:
                    self.woken.clear()
                    for run in ended:
                        self.active.remove(run)
                        run.error = run.gated.fails
                        run.state = "failed" if run.error else "done"
                    return ended
                time.sleep(0.0005)
        finally:
            self.inside -= 1

    def wake(self):
        self.woken.set()


def make_engine(lanes=1, timeout=PATIENCE, background=True, window=1):
    runner = GateRunner()
    engine = Engine(runner, timeout, background=background)
    engine.lanes += [Lane(engine, name, name, window) for name in "abcdef"[:lanes]]
    return engine, runner


def submit(engine, lane, plan):
    work = Work(engine, lane, "test", value=plan)
    return engine.submit(lane, Operation(work, plan))


def submit_resting(engine, lane, plan):
    """As `submit`, of a plan for which the other ranks need no more of this one once it runs."""
    plan.rests = True
    work = Work(engine, lane, "test", value=plan)
    operation = Operation(work, plan, prepared=Prepared(engine.runner, plan))
    operation.local = True
    return engine.submit(lane, operation)


def submit_library(engine, lane, gated):
    """As `submit`, of a call of the MPI library's own, which has no plan."""
    work = Work(engine, lane, "test", value=gated)
    return engine.submit(lane, Operation(work, call=lambda: Call(gated)))


def interrupt_release(engine):
    """Let a signal's exception follow as soon as `engine` lets go of its lock to poll."""
    lock = engine._lock

    class Lock:
        acquire, __enter__, __exit__ = lock.acquire, lock.__enter__, lock.__exit__

        def release(self):
            engine._lock = engine.seat.lock = lock
            lock.release()
            raise KeyboardInterrupt

    engine._lock = engine.seat.lock = Lock()


def interrupt(number, function):
    """Call `function`; interrupt it where Python looks for signals in the engine's code.

    That is after a call of C, and as a function begins. number: which of these places, from 0.
    Return whether there was one.
    """
    places = itertools.count()

    def look(frame, event, _):
        if (
            event in ("call", "c_return")
            and "/executors/engine/" in frame.f_code.co_filename
            and next(places) == number
        ):
            # A miss in the attribute cache clears a pending exception. Force the miss, so that C
            # code that reads an attribute with the interrupt pending fails every time.
            sys._clear_internal_caches()
            raise KeyboardInterrupt

    with without_gc():
        sys.setprofile(look)
        try:
            function()
            return False
        except KeyboardInterrupt:
            return True
        finally:
            sys.setprofile(None)


def lock_is_free(engine):
    """Whether another thread than this gets the engine's lock."""
    with ThreadPoolExecutor(1) as pool:
        free = pool.submit(engine._lock.acquire, timeout=1).result()
        if free:
            pool.submit(engine._lock.release).result()
    return free


def opened():
    plan = Plan()
    plan.gate.set()
    return plan
