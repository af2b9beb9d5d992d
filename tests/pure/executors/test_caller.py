"""From a verb to an operation, without an engine or ranks."""

import tracemalloc
from types import SimpleNamespace

import numpy
import pytest

from mpitrain.executors.engine import caller as calling
from mpitrain.executors.engine.caller import KEPT, Caller
from mpitrain.executors.engine.lane import Lane
from mpitrain.executors.runners.plan import PIECE
from mpitrain.executors.runners.spans import span_of

ENGINE = SimpleNamespace(piece=PIECE, prepare=lambda lane, plan: None, again=None, nccl=None)
LANE = Lane(None, None, "a")


def call_of(caller, count):
    span = span_of(numpy.zeros(count, numpy.uint8), "all_reduce")
    return caller.call_of(LANE, "all_reduce", span, "sum", "auto")


def test_a_call_is_made_once_and_of_lengths_without_end_so_many_are_kept():
    caller = Caller(ENGINE, 0, 2, (0, 0), lambda *_: "ring")
    assert call_of(caller, 7) is call_of(caller, 7)
    for count in range(2 * KEPT):
        assert call_of(caller, count).plan.count == count
        assert len(caller._calls) <= KEPT


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["ring", "rabenseifner"])
def test_the_plans_that_are_kept_take_a_bounded_memory(monkeypatch, algorithm):
    monkeypatch.setattr(calling, "KEPT_BYTES", 200_000)
    size, lengths = (32, 30) if algorithm == "ring" else (512, 60)  # many rounds, or many chunks
    caller = Caller(ENGINE, 0, size, tuple(range(size)), lambda *_: algorithm)
    tracemalloc.start()
    try:
        for count in range(50_000, 50_000 + lengths):
            call_of(caller, count)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 100_000 < peak < 600_000  # all of them take more than 1 MB
