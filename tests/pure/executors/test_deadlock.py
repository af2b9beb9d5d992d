"""Ranks that wait for each other for ever are found, and no others; the odd one out is told."""

import pytest

from mpitrain.executors.watchdog.deadlock import (
    GRACE,
    DeadlockDetector,
    find_culprit,
    find_deadlock,
)
from mpitrain.executors.watchdog.place import END


def page(awaits=None, call="", time=0.0, **lanes):
    """The page of a rank that has made so many calls of each lane; awaits: the lane it waits in."""
    return {
        "awaits": awaits and [awaits, lanes[awaits] - 1],
        "call": call,
        "time": time,
        "step": 38,
        "at": "train.py:7 in main" if call != END else "",
        "lanes": [
            {"name": name, "calls": calls, "last": {str(calls - 1): f"{name} {call}"}}
            for name, calls in lanes.items()
        ],
    }


def training(calls=9, **rest):
    return page("buckets", "loss.backward()", buckets=calls, verbs=4, end=0, **rest)


def ended(calls=8, **rest):
    return page("end", END, buckets=calls, verbs=4, end=1, **rest)


def in_barrier(calls=8, **rest):
    return page("verbs", "comm.barrier()", buckets=calls, verbs=5, end=0, **rest)


def ranks(*pages):
    return dict(enumerate(pages))


@pytest.mark.parametrize(
    "pages, odd",
    [
        ((training(), ended()), 1),
        ((ended(), training(), ended()), 0),
        ((training(), in_barrier()), 1),
        ((in_barrier(), training()), 0),
        ((training(), training(), in_barrier()), 2),
        ((in_barrier(), in_barrier(), training()), 2),
        ((ended(), in_barrier()), 0),
        ((in_barrier(), in_barrier(), page("verbs", "comm.split()", buckets=8, verbs=5, end=0)), 2),
    ],
)
def test_the_odd_one_out_of_those_that_stand_still(pages, odd):
    stuck = find_deadlock(ranks(*pages), len(pages))
    assert set(stuck) == set(range(len(pages)))
    assert find_culprit(ranks(*pages), stuck) == odd


COMPUTES = page(buckets=8, verbs=4, end=0)


@pytest.mark.parametrize(
    "pages",
    [
        (training(), COMPUTES),  # it may come
        (training(), ended(), COMPUTES),  # it may make both go on
        (training(), in_barrier(), COMPUTES),
        (training(), training()),  # all are there: it is under way
        (ended(9), ended(9)),
        (in_barrier(), in_barrier()),
    ],
)
def test_who_may_go_on_does_not_stand_still(pages):
    assert find_deadlock(ranks(*pages), len(pages)) == {}


def test_a_rank_that_cannot_be_heard_of_may_go_on():
    assert find_deadlock(ranks(training(), ended()), 3) == {}


def test_a_group_does_not_wait_for_those_that_are_none_of_it():
    one, other = (page(name, "comm.barrier()", **{name: 3, "verbs": 1}) for name in ("a", "b"))
    assert find_deadlock(ranks(one, one, other, other), 4) == {}


def test_a_standstill_is_told_once_every_page_was_written_anew():
    mine, old = DeadlockDetector(1, 2), ranks(training(), ended())
    assert mine.check(old, now=0) is None
    assert mine.check(old, now=1) is None
    assert mine.check(ranks(training(time=1), ended()), now=2) is None
    told = str(mine.check(ranks(training(time=1), ended(time=1)), now=3))
    assert told == (
        "this rank has ended its program after 38 steps, and rank 0 still trains, in "
        "loss.backward() at train.py:7 in main; every rank must make the same number "
        "of steps: divide the data with mpitrain.Sampler, or train within `with "
        "optimizer.join():`"
    )


def test_whoever_moves_meanwhile_did_not_stand_still():
    mine = DeadlockDetector(1, 2)
    assert mine.check(ranks(training(9), ended()), now=0) is None
    assert mine.check(ranks(training(10, time=1), ended(time=1)), now=1) is None


def test_the_others_are_told_only_if_the_odd_one_does_not_end():
    mine = DeadlockDetector(0, 2)
    for now in (0, 1, GRACE):
        assert mine.check(ranks(training(time=now), in_barrier(time=now)), now) is None
    told = str(mine.check(ranks(training(time=99), in_barrier(time=99)), GRACE + 1))
    assert told.startswith(
        "this rank waits in loss.backward() at train.py:7 in main, and rank 1 "
        "waits in comm.barrier() at train.py:7 in main; every rank must make "
        "the same calls in the same order, none below `if comm.rank == 0:`; "
    )
