"""Calls that were made before: the same by Python alone and with native/again.c before it."""

import gc
import itertools
import threading
import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import numpy
import pytest
import torch
from gates import Plan, Prepared, interrupt, lock_is_free, make_engine, submit

from mpitrain import trace
from mpitrain.comm.lanes import Bound
from mpitrain.errors import Broken, PeerFailed, Timeout
from mpitrain.executors.engine.call import Call
from mpitrain.executors.engine.call_log import CallLog
from mpitrain.executors.engine.caller import Caller
from mpitrain.executors.engine.control import mix

pytestmark = [pytest.mark.usefixtures("either"), pytest.mark.waits]


class Ranks:
    """A Caller whose all-reduces are gates, and rest."""

    def __init__(self, lanes=1, **options):
        self.engine, self.runner = make_engine(lanes, **options)
        self.lane, self.gate = self.engine.lanes[0], threading.Event()
        self.gate.set()
        self.lane.slots = [Mock()]
        self.engine.prepare = lambda lane, plan: Prepared(self.runner, plan)
        self.caller = Caller(self.engine, 0, 2, (0, 0), None)
        self.caller._make = self.make

    def make(self, lane, collective, span, op, *_):
        plan = Plan()
        plan.gate, plan.rests, plan.shared = self.gate, True, True
        return Call(f"{collective} {op} {span.dtype.name} x {span.count}", plan)

    def all_reduce(self, x, asynchronous=False, what=None):
        """As the Communicator's; return the Work if it is `asynchronous`."""
        from mpitrain.executors.runners.spans import span_of

        done = self.caller.repeat(self.lane, x, "sum", "auto", asynchronous, what)
        if done:
            return done
        way = self.caller.start if asynchronous else self.caller.run
        return way(self.lane, "all_reduce", span_of(x, "all_reduce"), "sum", "auto")

    def bound(self, x):
        from mpitrain.executors.runners.spans import span_of

        span = span_of(x, "all_reduce")
        return Bound(
            self.caller,
            self.lane,
            self.caller.call_of(self.lane, "all_reduce", span, "sum", "auto"),
            span,
            x,
        )


@pytest.fixture
def ranks():
    ranks = Ranks()
    yield ranks
    ranks.engine.close()


WAYS = {
    "blocking": lambda ranks, x: lambda: ranks.all_reduce(x),
    "asynchronous": lambda ranks, x: lambda: ranks.all_reduce(x, True).wait(),
    "bound": lambda ranks, x: ranks.bound(x),
    "begun": lambda ranks, x: (lambda bound: lambda: bound.start().wait())(ranks.bound(x)),
}
each_way = pytest.mark.parametrize("way", WAYS)


@each_way
def test_every_call_is_counted_compared_and_told(ranks, way):
    call, digest = WAYS[way](ranks, torch.zeros(3)), 0
    told = ranks.caller.call_of(
        ranks.lane,
        "all_reduce",
        SimpleNamespace(count=3, dtype=SimpleNamespace(name="float32"), device=None),
        "sum",
        "auto",
    )
    for _ in range(40):
        call()
        digest = mix(digest, told.digest)
    assert (ranks.lane.place, ranks.lane.digest) == (40, digest)
    assert ranks.lane.books.last() == dict.fromkeys(range(8, 40), "all_reduce sum float32 x 3")
    assert len(ranks.runner.begun) == 40 and ranks.lane.idle() and not ranks.engine.pending


def test_both_kinds_of_books_say_the_same(ranks):
    plain, books = CallLog(), type(ranks.lane.books)()
    for number in range(50):
        assert plain.add(f"call {number}") == books.add(f"call {number}") == number
        plain.compare(number << 55)
        books.compare(number << 55)
        assert (plain.place, plain.digest) == (books.place, books.digest)
        assert plain.last() == books.last()


@pytest.mark.long
@each_way
def test_what_takes_longer_is_awaited(ranks, way):
    call = WAYS[way](ranks, torch.zeros(3))
    for _ in range(3):
        ranks.gate.clear()
        threading.Timer(0.12, ranks.gate.set).start()
        call()
        assert ranks.gate.is_set()
    assert ranks.lane.idle() and not ranks.engine.pending


@pytest.mark.long
@each_way
def test_a_wait_has_its_deadline_and_later_calls_its_cause(way):
    ranks = Ranks(timeout=0.3)
    call = WAYS[way](ranks, torch.zeros(3))
    call()
    ranks.gate.clear()
    with pytest.raises(Timeout, match="float32 x 3"):
        call()
    with pytest.raises(Broken, match="float32 x 3"):
        call()
    ranks.engine.close()


@pytest.mark.long
@each_way
def test_what_fails_raises_its_cause(ranks, way):
    call = WAYS[way](ranks, torch.zeros(3))
    call()
    next(iter(ranks.caller._calls.values())).plan.fails = "connection lost"
    with pytest.raises(PeerFailed, match="connection lost"):
        call()


@each_way
def test_other_calls_under_way_are_no_obstacle(way):
    ranks = Ranks(lanes=2)
    call = WAYS[way](ranks, torch.zeros(3))
    call()
    stuck = submit(ranks.engine, ranks.engine.lanes[1], Plan())
    call()
    assert not stuck.ended and ranks.lane.place == 2
    stuck.value.gate.set()
    stuck.wait()
    ranks.engine.close()


@each_way
def test_a_trace_has_every_call(ranks, way, tmp_path):
    call = WAYS[way](ranks, torch.zeros(3))
    call()
    trace.start(tmp_path, 0, 1)
    call()
    trace.stop()
    assert (tmp_path / "rank-0.json").read_text().count('"all_reduce sum float32 x 3"') >= 2


def test_a_trace_has_no_call_of_a_step_that_is_left_out(ranks, tmp_path):
    bound = ranks.bound(torch.zeros(3))
    trace.start(tmp_path, 0, 1)
    bound.start().wait()
    trace.on = False  # as `trace.step` does
    ranks.gate.clear()
    work = bound.start()
    assert not work.done()
    ranks.gate.set()
    work.wait()
    trace.stop()
    assert (tmp_path / "rank-0.json").read_text().count('"call":"all_reduce sum float32 x 3"') == 1


@each_way
@pytest.mark.long
def test_an_interrupt_anywhere_leaves_the_lock_to_others(way, monkeypatch):
    monkeypatch.setattr(Prepared, "moment", 0.002)
    for place in itertools.count():
        ranks = Ranks()
        call = WAYS[way](ranks, torch.zeros(3))
        call()
        ranks.gate.clear()
        # It opens after 20 polls. A timer could open it before the call has begun to wait.
        ranks.gate.is_set = itertools.chain([False] * 20, itertools.repeat(True)).__next__
        interrupted = interrupt(place, call)
        ranks.gate.is_set = lambda: True
        assert lock_is_free(ranks.engine), place
        ranks.engine.close()
        if not interrupted:
            break
    assert place > 1


def test_finalizers_that_were_put_off_are_called_first(ranks):
    x, called = torch.zeros(3), []
    ranks.all_reduce(x)
    ranks.engine.seat.put_off.append(lambda: called.append(ranks.lane.place))
    ranks.all_reduce(x)
    assert called == [1]


def test_an_interrupt_while_an_operand_is_looked_at_is_raised(ranks):
    class Op(str):
        interrupts = [KeyboardInterrupt]

        def __hash__(self):
            if self.interrupts:
                raise self.interrupts.pop()
            return super().__hash__()

    ranks.all_reduce(torch.zeros(3))
    with pytest.raises(KeyboardInterrupt):
        ranks.caller.repeat(ranks.lane, torch.zeros(3), Op("sum"), "auto", False)
    assert ranks.lane.place == 1


@pytest.mark.parametrize("asynchronous", [True, 1, numpy.True_])
def test_whatever_is_true_asks_for_a_work(ranks, asynchronous):
    x = torch.zeros(3)
    ranks.all_reduce(x)
    assert ranks.all_reduce(x, asynchronous).result() is x


def test_works_are_those_of_their_calls(ranks):
    one, two = torch.zeros(3), torch.zeros(3)
    ranks.all_reduce(one)
    ranks.gate.clear()
    works = [ranks.all_reduce(one, True, "bucket 1"), ranks.all_reduce(two, True)]
    assert not any(work.done() for work in works)
    ranks.gate.set()
    assert works[0].result() is one and works[1].result() is two
    assert works[0].what == "bucket 1" and works[1].what == "all_reduce sum float32 x 3"


@pytest.mark.long
@each_way
def test_nothing_is_kept_of_an_operand(ranks, way):
    WAYS[way](ranks, torch.zeros(3))()
    for slow in (False, True):
        x = numpy.zeros(3, numpy.float32)
        gone = weakref.ref(x)
        if slow:
            ranks.gate.clear()
            threading.Timer(0.12, ranks.gate.set).start()
        WAYS[way](ranks, x)()
        del x
        gc.collect()
        assert gone() is None


def addresses(ranks, x):
    """Return where the exchanges of two calls with `x` began; None: a call was refused."""
    begun, run = [], ranks.runner.run
    ranks.runner.run = lambda plan, address, *rest: (
        begun.append(address) or run(plan, address, *rest)
    )
    for _ in range(2):
        ranks.all_reduce(x)
    return begun


@pytest.mark.parametrize(
    "x",
    [
        torch.zeros(3),
        torch.zeros(2, 3)[1],
        torch.zeros(()),
        torch.zeros(1, 4, 1).transpose(0, 2),
        torch.zeros(3, dtype=torch.bfloat16),
        torch.nn.Parameter(torch.zeros(3), False),
    ],
)
def test_a_tensor_is_reduced_where_it_lies(ranks, x):
    ranks.all_reduce(torch.zeros_like(x, memory_format=torch.contiguous_format))
    assert addresses(ranks, x) == [x.data_ptr()] * 2


@pytest.mark.parametrize("x", [numpy.zeros(3), numpy.zeros((2, 3), numpy.int8)[1], numpy.zeros(())])
def test_an_array_is_reduced_where_it_lies(ranks, x):
    ranks.all_reduce(numpy.zeros_like(x))
    assert addresses(ranks, x) == [x.ctypes.data] * 2


@pytest.mark.parametrize(
    "x",
    [
        torch.zeros(6)[::2],
        torch.zeros(2, 3).t(),
        torch._neg_view(torch.zeros(3)),
        numpy.zeros(6, numpy.float32)[::2],
        numpy.zeros(3, ">f4"),
    ],
)
def test_what_is_not_as_it_lies_is_copied(ranks, x):
    like = (
        numpy.zeros(x.shape, numpy.float32)
        if isinstance(x, numpy.ndarray)
        else torch.zeros(x.shape)
    )
    ranks.all_reduce(like)
    place = x.ctypes.data if isinstance(x, numpy.ndarray) else x.data_ptr()
    assert place not in addresses(ranks, x)


def test_what_has_changed_its_memory_is_found_there(ranks):
    x = torch.zeros(3)
    ranks.all_reduce(x)
    x.data = torch.ones(3)
    assert addresses(ranks, x) == [x.data_ptr()] * 2
