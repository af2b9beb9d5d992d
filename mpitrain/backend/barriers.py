"""Barriers: the plain one, and the one that says who has not come and leaves the group as it is."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import numpy
from torch.distributed import DistBackendError

from mpitrain.backend.context import Way
from mpitrain.backend.work import DONE

PAUSE = 0.0005  # seconds between two looks
TAG = 30001  # of the messages of monitored barriers, in a lane that only groups use


def barrier(way: Way, opts: Any) -> Any:
    """Return when every rank has called it."""
    if opts.asyncOp or way.deadline(opts) is not None:
        return way.act(opts, way.start_meeting(), [])
    way.meet()
    return DONE


def monitored_barrier(way: Way, timeout: Any, wait_all_ranks: bool) -> None:
    """Return when every rank has called it; within the timeout, else raise on all that have.

    Rank 0 names the first that is missing; with wait_all_ranks, all of them. Each call has a
    number: a rank that comes late meets nobody, and the next call is not taken for this one.
    """
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    seconds = way.seconds or way.caller.engine.timeout if seconds is None else float(seconds)
    way.roll.number += 1
    end = time.monotonic() + seconds
    if way.rank == 0:
        _call_the_roll(way, end, seconds, wait_all_ranks)
        return
    way.notices.send(numpy.array([way.roll.number]), 0, TAG)
    answer = _heard(way, 0, end + seconds)  # the first has its time from when it came
    if answer is None or not answer[1]:
        raise DistBackendError(
            f"Rank {way.rank} successfully reached monitoredBarrier, but received errors while "
            "waiting for send/recv from rank 0: another rank has not come, which rank 0 names"
        )


def _call_the_roll(way: Way, end: float, seconds: float, wait_all_ranks: bool) -> None:
    if not seconds > 0:
        raise DistBackendError(f"Rank 0 timed out in monitoredBarrier after {seconds * 1000:g} ms")
    missing: list[int] = []
    for rank in range(1, way.size):
        if _heard(way, rank, end) is None:
            missing.append(rank)
            if not wait_all_ranks:
                break
    for rank in range(1, way.size):
        way.notices.send(numpy.array([way.roll.number, not missing]), rank, TAG)
    if missing:
        raise DistBackendError(
            f"Rank{'s' * (len(missing) > 1)} {', '.join(map(str, missing))} failed to pass "
            f"monitoredBarrier in {seconds * 1000:g} ms"
        )


def _heard(way: Way, rank: int, end: float) -> Any:
    """Return what `rank` has sent for this call, None if nothing came until `end`."""
    while True:
        waiting = way.roll.expected.pop(rank, None)  # a message that an earlier call has given up
        if waiting is None:
            words = numpy.zeros(2 if rank == 0 else 1, numpy.int64)
            waiting = words, way.notices.recv(words, rank, TAG)
        words, work = waiting
        while not work.done():
            if time.monotonic() >= end:
                way.roll.expected[rank] = waiting
                return None
            time.sleep(PAUSE)
        work.wait()
        if words[0] >= way.roll.number:
            return words
