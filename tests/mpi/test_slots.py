"""Exchanges through shared slots in sequence: nobody overwrites what a slow rank still reads."""

import random
import time

import numpy as np
import pytest

from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.spans import span_of

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.many_ranks, pytest.mark.odd_ranks]
LENGTHS = (1, 5, 1000, 5000, 40_000, 200_003)  # of 8 bytes: short ones, one chunk, several chunks


def call(comm, verb, count, number):
    """Make one call and check what it leaves."""
    x = np.arange(count) + comm.rank * number
    total = np.arange(count) * comm.size + number * comm.size * (comm.size - 1) // 2
    if verb == "all_reduce":
        assert np.array_equal(comm.all_reduce(x), total)
    elif verb == "reduce_scatter":
        bounds = chunk_bounds(count, comm.size)
        assert np.array_equal(
            comm.reduce_scatter(x), total[bounds[comm.rank] : bounds[comm.rank + 1]]
        )
    elif verb == "all_gather":
        every = comm.all_gather(x)
        for rank in range(comm.size):
            assert np.array_equal(every[rank], np.arange(count) + rank * number)
    else:
        root = number % comm.size
        assert np.array_equal(comm.broadcast(x, root=root), np.arange(count) + root * number)


@pytest.mark.parametrize("seed", range(4))
def test_calls_of_all_kinds_follow_each_other(comm, seed):
    """Each rank comes late to calls of its own choice, and is not overtaken."""
    same, own = random.Random(seed), random.Random(f"{seed} {comm.rank}")
    for number in range(150):
        verb = same.choice(("all_reduce", "reduce_scatter", "all_gather", "broadcast"))
        if own.random() < 0.1:
            time.sleep(0.001)
        call(comm, verb, same.choice(LENGTHS), number)


def test_a_call_like_those_that_opened_the_slots_goes_through_them(comm):
    """`all_gather_v` and `all_gather_object` begin with this one."""
    lengths = span_of(np.zeros(comm.size, np.int64), "all_gather")
    call = comm.caller.call_of(comm.default_lane, "all_gather", lengths, None, "auto")
    assert (type(call.plan) is Exchange) == (comm.chosen("all_gather", 8 * comm.size) == "node")
