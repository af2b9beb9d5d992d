"""The outcome of a launched program that breaks out of its loop when should_stop says so."""

import pytest
from launched import PROGRAMS, mpitrain

from mpitrain.runtime.preemption import outcome

long, rare = [pytest.mark.long], [pytest.mark.long, pytest.mark.rare]


def launch(environ, run_dir, ranks, how, code):
    words = ["-n", ranks, "--run-dir", run_dir, PROGRAMS / "stops.py", how, run_dir]
    mpitrain("launch", *words, environ=environ, code=code)
    return ": ".join(outcome.read(run_dir))


@pytest.mark.long
@pytest.mark.parametrize(
    "ranks, how, code, expected",
    [
        (3, "warned", 75, "requeue: warned by a signal"),
        pytest.param(2, "limit", 75, "requeue: the time limit is near", marks=long),
        pytest.param(2, "asked", 76, "stop: asked to stop", marks=rare),
        pytest.param(2, "terminated", 76, "stop: ended by SIGTERM", marks=rare),
        pytest.param(2, "finish", 0, "done", marks=rare),
        pytest.param(2, "last step", 0, "done", marks=long),
        pytest.param(1, "failed save", 1, "failed", marks=long),
    ],
)
def test_the_outcome_follows_the_reason_to_stop(environ, tmp_path, ranks, how, code, expected):
    assert launch(environ, tmp_path, ranks, how, code).startswith(expected)


@pytest.mark.long
@pytest.mark.rare
def test_a_run_whose_saved_step_stays_the_same_is_not_requeued_for_ever(environ, tmp_path):
    for code in (75, 75, 76):
        last = launch(environ, tmp_path, 1, "no progress", code)
    assert "no step after 4 was saved" in last
