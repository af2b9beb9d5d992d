"""A rank that is late in every step is named; where they are late in turn, nobody.

Other cases of the rule: tests/pure/executors/test_arrivals.py.
"""

import time

import numpy as np
import pytest

from mpitrain.executors.watchdog.arrivals import slowest

pytestmark = pytest.mark.mpi(min_size=2)
LATE = 0.030, 0.1, 0.3  # seconds: a busy machine may keep a rank as long as the first


def train(comm, late, seconds, steps=30):
    """A loop in which rank late(step) comes late to an all-reduce; return who was found slowest."""
    waits, gradient, begun = [], np.ones(50_000, np.float32), time.monotonic()
    for step in range(steps):
        if comm.rank == late(step):
            time.sleep(seconds)
        arrived = time.monotonic()
        comm.all_reduce(gradient, op="mean")
        waits.append(time.monotonic() - arrived)
    found = slowest(comm.all_gather_object(waits), (time.monotonic() - begun) / steps)
    return comm.broadcast_object(found and found.rank)


@pytest.mark.long
def test_a_rank_that_is_late_in_every_step_is_named(comm):
    for rank in range(comm.size):
        assert any(train(comm, lambda step, rank=rank: rank, seconds) == rank for seconds in LATE)


@pytest.mark.long
def test_nobody_is_named_where_each_is_late_in_turn(comm):
    assert any(train(comm, lambda step: step % comm.size, seconds) is None for seconds in LATE)
