"""The outcome of a program that diverges, or that communicates while it handles an exception."""

import sys

import pytest
from launched import PROGRAMS, execute, mpitrain

from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.long


@pytest.fixture
def launch(environ, tmp_path):
    def run(case, *options):
        words = "-n", 2, "--run-dir", tmp_path, *options, PROGRAMS / "handlers.py", case
        return mpitrain("launch", *words, environ=environ), outcome.read(tmp_path)

    return run


@pytest.mark.parametrize("case", ["finally_communicates", "finally_disagrees"])
def test_the_exception_before_a_collective_in_finally_is_the_cause(launch, case):
    done, left = launch(case)
    cause = "failed: OSError: image 4711 is truncated"
    assert left.verdict == "failed" and left.why.startswith("rank 1 ") and left.why.endswith(cause)
    assert done.stderr.endswith(f"{cause}\n") and f"in {case}" in done.stderr


def test_an_exception_that_was_overcome_is_not_blamed(launch):
    done, left = launch("recovers_and_fails_later")
    assert left.verdict == "requeue" and "4711" not in done.stderr + left.why


@pytest.mark.parametrize("case", ["diverges_after_a_warning", "exits_in_the_handler"])
def test_a_run_that_diverges_is_neither_restarted_nor_requeued(launch, case):
    done, left = launch(case, "--max-restarts", 2)
    assert (done.returncode, *left) == (1, "diverged", "'weight' holds NaN")
    assert "restart 1" not in done.stderr


def test_a_program_that_catches_the_divergence_is_done_and_quiet(launch):
    done, left = launch("goes_back")
    assert (done.returncode, done.stderr, left.verdict) == (0, "", "done")


def test_a_divergence_is_recorded_without_a_launcher(environ, tmp_path):
    environ["MPITRAIN_RUN_DIR"] = str(tmp_path)
    execute(sys.executable, PROGRAMS / "handlers.py", "diverges_after_a_warning", environ=environ)
    assert outcome.state(tmp_path) == "diverged"
    for command in ("jobs", "status"), ("jobs", "why"):
        assert "diverged" in mpitrain(*command, tmp_path, environ=environ).stdout
