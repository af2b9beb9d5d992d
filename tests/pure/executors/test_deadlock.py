"""Ranks that wait for each other for ever are found, and no others; the odd one out is told."""

import random

import pytest

from mpitrain.executors.watchdog.deadlock import (
    DeadlockDetector,
    find_culprit,
    find_deadlock,
    make_error,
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
    assert find_deadlock(ranks(*pages), len(pages)) == set()


def test_a_rank_that_cannot_be_heard_of_may_go_on():
    assert find_deadlock(ranks(training(), ended()), 3) == set()


def test_a_group_does_not_wait_for_those_that_are_none_of_it():
    one, other = (page(name, "comm.barrier()", **{name: 3, "verbs": 1}) for name in ("a", "b"))
    assert find_deadlock(ranks(one, one, other, other), 4) == set()


@pytest.mark.parametrize("rank", [0, 1])
def test_a_save_state_on_the_main_process_alone_gets_its_remedy(rank):
    saving = page("verbs", "accelerator.save_state()", buckets=8, verbs=5, end=0)
    assert "all ranks must call save_state()" in str(make_error(ranks(saving, training()), rank))


def test_a_deadlock_is_reported_once_every_page_was_written_anew():
    detector, old = DeadlockDetector(2), ranks(training(), ended())
    assert detector.check(old) is None
    assert detector.check(old) is None
    assert detector.check(ranks(training(time=1), ended())) is None
    assert detector.check(ranks(training(time=1), ended(time=1))) == {
        "culprit": 1,
        "message": "this rank has ended its program after 38 steps, and rank 0 still trains, in "
        "loss.backward() at train.py:7 in main; every rank must make the same number "
        "of steps: divide the data with mpitrain.Sampler, or train within `with "
        "optimizer.join():`",
        "waits": [["buckets", 8], ["end", 0]],
    }


def test_whoever_moves_meanwhile_did_not_stand_still():
    detector = DeadlockDetector(2)
    assert detector.check(ranks(training(9), ended())) is None
    assert detector.check(ranks(training(10, time=1), ended(time=1))) is None


def by_definition(pages):
    """The deadlocked ranks, from the explicit wait-for graph."""
    waits = {}
    for me, own in pages.items():
        name, number = own["awaits"] or (None, 0)
        logs = {r: log for r in pages for log in pages[r]["lanes"] if log["name"] == name}
        calls = {rank: log["last"].get(str(number)) for rank, log in logs.items()}
        waits[me] = {
            rank
            for rank, log in logs.items()
            if log["calls"] <= number or (calls[rank] and calls[me] and calls[rank] != calls[me])
        }
    while free := [rank for rank, peers in waits.items() if not peers or peers - waits.keys()]:
        del waits[free[0]]
    return set(waits)


@pytest.mark.long
def test_the_linear_search_agrees_with_the_wait_for_graph():
    draw, partial = random.Random(0), 0
    for _ in range(2000):
        pages = {}
        for rank in range(draw.randint(2, 7)):
            lanes = {name: draw.randint(1, 3) for name in draw.sample("abc", draw.randint(1, 3))}
            pages[rank] = page(draw.choice([None, *lanes, *lanes]), draw.choice("xxxy"), **lanes)
        expected = by_definition(pages)
        assert find_deadlock(pages, len(pages)) == expected, pages
        partial += 0 < len(expected) < len(pages)
    assert partial > 50


def test_a_rank_whose_other_thread_runs_is_stuck_only_if_it_waits_for_one_that_has_ended():
    threaded = training() | {"runs": True}
    assert not find_deadlock(ranks(threaded, in_barrier()), 2)
    assert find_deadlock(ranks(threaded, ended() | {"runs": True, "ended": True}), 2) == {0, 1}


def test_a_rank_that_has_left_its_backward_unfinished_is_named():
    pages = ranks({**training(), "in_backward": True}, {**in_barrier(), "in_backward": True})
    for me in pages:
        assert "rank 1 has not finished its backward: if an exception" in str(make_error(pages, me))
