"""should_stop: when it turns True, on ranks that are threads, and what it records."""

import itertools
import os
import signal
import subprocess
import sys
import threading

import pytest

import mpitrain as mt
from mpitrain.cli.launcher import jobs
from mpitrain.cli.launcher.verdict import decide
from mpitrain.comm import stopping, threaded
from mpitrain.comm.alone import Alone
from mpitrain.runtime.cause import Cause
from mpitrain.runtime.preemption import ending, outcome, signals
from mpitrain.utils import native, request_files


@pytest.fixture(autouse=True)
def launched(tmp_path, monkeypatch):
    """Pretend that the launcher has started this process; restore the handlers afterwards."""
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("MPITRAIN_LAUNCH", "test")
    for name in ("MPITRAIN_JOB_END", "SLURM_JOB_END_TIME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(stopping, "_comms", {})
    monkeypatch.setattr(request_files, "POLL_SECONDS", 0.0)
    monkeypatch.setattr(signals.polling, "active", False)
    handlers = {number: signal.getsignal(number) for number in ending.SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("seconds, asked", [(1, 0), (1, 5), (60, 1), (60, 5)])
def test_all_ranks_stop_in_one_call_and_at_once_if_calls_are_rare(size, seconds, asked):
    def program(comm):
        call = 0
        run = mt.Ending(comm, clock=lambda: 1000 + call * seconds, signals=False)
        answers = []
        for call in range(9):
            comm.control.stop |= comm.rank == size - 1 and call == asked
            answers.append(run.should_stop())
        return answers

    first = asked + (size > 1 and seconds == 1 and asked > 1)
    assert threaded.run(size, program) == [[call >= first for call in range(9)]] * size


def test_a_rank_does_not_wait_for_one_that_is_less_than_a_call_behind():
    ahead = threading.Event()

    def program(comm):
        run = stopping.begin_training(comm)
        for call in range(4):
            if comm.rank == 1 and call == 3:
                assert ahead.wait(10)
            run.should_stop()
        ahead.set()
        run.end_training(finished=False)

    threaded.run(2, program)


@pytest.mark.parametrize("limit, saved, calls", [(200, 0, 119), (200, 5, 169), (10, 0, 1)])
def test_it_stops_a_margin_before_the_time_limit_but_not_in_the_first_call(limit, saved, calls):
    now = 0  # the margin is 20 s, two saves (30 s if none was measured) and two steps
    run = mt.Ending(Alone(), time_limit=limit, clock=lambda: 1000 + now)
    if saved:
        run.saved(1, saved)
    for now in itertools.count():  # noqa: B007
        if run.should_stop():
            break
    assert (now, run.outcome.code) == (calls, 75)


@pytest.mark.parametrize(
    "number, code",
    [(signal.SIGINT, 76), (signal.SIGTERM, 76), (signal.SIGUSR1, 75), (signal.SIGUSR2, 75)],
)
def test_a_signal_reaches_every_ending_and_leaves_the_old_handler(number, code):
    before = signal.getsignal(number)
    endings = [stopping.begin_training(Alone()), stopping.begin_training(Alone())]
    os.kill(os.getpid(), number)
    for run in endings:
        assert run.should_stop() and run.outcome.code == code
    assert signal.getsignal(number) is before


def test_closing_restores_the_handlers():
    before = [signal.getsignal(number) for number in ending.SIGNALS]
    stopping.begin_training("self").end_training(finished=False)
    assert [signal.getsignal(number) for number in ending.SIGNALS] == before


def test_it_keeps_the_step_that_an_earlier_start_has_saved(tmp_path):
    outcome.write_saved(tmp_path, 7, 2.0)
    assert not mt.should_stop(Alone())
    assert outcome.read_saved(tmp_path) == (7, 2.0)


def test_a_wrong_group_is_named():
    with pytest.raises(mt.errors.UsageError, match="comm='world': give a torch process group"):
        mt.should_stop("world")


WARNED = "mt.should_stop(); signal.raise_signal(signal.SIGUSR1); mt.should_stop()"


@pytest.mark.parametrize(
    "program, verdict",
    [
        ("mt.should_stop()", "done"),
        ("mt.should_stop(); sys.exit(3)", "failed"),
        ("mt.should_stop(); os._exit(3)", None),
        ("mt.Ending(Alone()).done(); 1 / 0", "failed"),
        (f"{WARNED}; sys.exit(75)", "requeue"),
        (f"mt.Ending(Alone()).done(); {WARNED}; sys.exit(143)", "requeue"),
        (f"{WARNED}; sys.exit('the save has failed')", "failed"),
    ],
)
@pytest.mark.skipif(not native.BUILT.exists(), reason="only the native library gets the exit code")
def test_without_the_launcher_the_program_leaves_the_outcome(tmp_path, program, verdict):
    assert outcome_without_launcher(tmp_path, program) == verdict


@pytest.mark.parametrize("code, verdict", [("3", None), ("1 / 0", "failed")])
def test_without_the_native_library_no_failure_counts_as_done(tmp_path, monkeypatch, code, verdict):
    monkeypatch.setenv("MPITRAIN_NATIVE", str(tmp_path / "missing.so"))
    assert outcome_without_launcher(tmp_path, f"mt.should_stop(); sys.exit({code})") == verdict


def outcome_without_launcher(tmp_path, program):
    outcome.write(tmp_path, outcome.Outcome("done", "of an earlier start"))
    imports = "import os, signal, sys, mpitrain as mt; from mpitrain.comm.alone import Alone"
    environ = {name: value for name, value in os.environ.items() if name != "MPITRAIN_LAUNCH"}
    command = [sys.executable, "-c", f"{imports}; {program}"]
    subprocess.run(command, env=environ, timeout=60, check=False)
    left = outcome.read(tmp_path)
    assert "earlier" not in str(left)
    return left and left.verdict


def test_it_follows_the_programs_own_ending():
    comm = Alone()
    own = mt.Ending(comm, time_limit=1)
    handler = signal.getsignal(signal.SIGTERM)
    assert [mt.should_stop(comm=comm) for _ in range(2)] == [False, True]
    assert signal.getsignal(signal.SIGTERM) is handler and own.stopped(2) == 75


@pytest.mark.parametrize(
    "reported, expected",
    [("done failed", "failed"), ("failed done", "failed"), ("stop requeue", "stop")],
)
def test_a_later_outcome_replaces_an_earlier_only_by_the_table(tmp_path, reported, expected):
    for verdict in reported.split():
        outcome.record(tmp_path, outcome.Outcome(verdict, f"why {verdict}"))
    assert outcome.read(tmp_path) == (expected, f"why {expected}")


def test_the_launcher_does_not_take_a_program_that_failed_for_done():
    cause = Cause(1, "node", "failed: exit code 3", "", 3)
    assert decide(outcome.Outcome("done"), 3, cause, {}, "").verdict == "failed"


@pytest.mark.parametrize("size", [1, 3])
def test_all_ranks_see_a_request_to_save_once_though_an_optimizer_takes_the_file(tmp_path, size):
    def program(comm):
        answers = []
        run = stopping.begin_training(comm)
        for call in range(8):
            if (call, comm.rank) == (3, 0):
                assert jobs.main(["save-now", str(tmp_path)]) == 0
                assert request_files.RequestFiles(str(tmp_path)).poll() == (False, True)
            assert not run.should_stop()
            answers.append(run.should_save())
        return answers

    (tmp_path / "starts").touch()
    with pytest.raises(mt.errors.UsageError, match=r"cannot save on request.*should_save\(\)"):
        jobs.main(["save-now", str(tmp_path)])
    ending.announce_saves.cache_clear()
    assert threaded.run(size, program) == [[call == 3 + (size > 1) for call in range(8)]] * size


def test_should_save_follows_should_stop(tmp_path):
    (tmp_path / "save").touch()
    calls = mt.should_save, mt.should_stop, mt.should_save, mt.should_save
    assert [call("self") for call in calls] == [False, False, True, False]


@pytest.mark.parametrize("size", [1, 3])
def test_a_later_ending_keeps_the_request_its_reason_and_the_channel(monkeypatch, size):
    monkeypatch.delenv("MPITRAIN_RUN_DIR")  # or the file `stop` would supply the reason

    def program(comm):
        mt.Ending(comm, time_limit=1, signals=False)
        answers = [mt.should_stop(comm) for _ in range(3)]
        comm.lane = None  # a second channel would fail
        later = mt.Ending(comm, signals=False)
        return [*answers, mt.should_stop(comm), later.outcome.code]

    assert threaded.run(size, program) == [[False, True, True, True, 75]] * size


@pytest.mark.parametrize("program_polls", [False, True])
def test_a_request_outlives_an_adapters_run_only_if_the_program_polls(monkeypatch, program_polls):
    monkeypatch.delenv("MPITRAIN_RUN_DIR")
    run = stopping.begin_training("self")
    signal.raise_signal(signal.SIGUSR1)
    if program_polls:
        assert mt.should_stop("self")
    assert run.should_stop()
    run.end_training(finished=False)
    assert mt.should_stop("self") == program_polls


def test_a_run_that_follows_an_abandoned_one_restores_the_handlers():
    comm, before = Alone(), signal.getsignal(signal.SIGUSR1)
    mt.Ending.begin_training(comm)
    mt.Ending.begin_training(comm).end_training(finished=False)
    assert signal.getsignal(signal.SIGUSR1) == before
