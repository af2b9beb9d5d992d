"""When the launcher restarts the ranks, and what a rank of an earlier attempt may still do."""

import errno
import os
import signal
from types import SimpleNamespace

import pytest

from mpitrain.cli.launcher import command, health, history, main, restart, standby, tree
from mpitrain.cli.launcher.exceptions import Exceptions
from mpitrain.cli.launcher.placement import Placement
from mpitrain.errors import UsageError
from mpitrain.runtime import attempts, cause, launch, records, steps
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import run_clock


def failure(step=None, kind="ValueError", message="bad", line=7, rank=0, last=""):
    trace = f'  File "train.py", line {line}, in main\n{last or kind}: {message}\n'
    return records.Failure(rank, "node1", 0.0, kind, message, trace, 1, step)


GLOO = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed by peer"


@pytest.mark.parametrize(
    "failures, is_bug",
    [
        ([failure(5), failure(5, rank=2)], True),
        ([failure(5), None, failure(5)], True),
        ([failure(5, message="<A at 0x7f00aa11>"), failure(5, message="<A at 0x7f00bb22>")], True),
        ([failure(5), failure(6)], False),
        ([failure(5), failure(5, line=8)], False),
        ([failure(5), failure(5, kind="KeyError")], False),
        ([failure(), failure()], True),
        ([failure(), None, failure()], False),
        ([failure(message="step 1"), failure(message="step 2")], False),
        ([failure(5, "Timeout")] * 3, False),
        ([failure(5, "RuntimeError", GLOO)] * 3, False),
        ([failure(5, "Exception", last="mpi4py.MPI.Exception")] * 3, False),
        ([failure(None, "", "exit code 1")] * 3, False),
        ([failure(5, "", "exit code 1")] * 2, True),
        ([failure(None, "", "--data: no such file")] * 2, True),
        ([None] * 3, False),
    ],
)
def test_only_the_same_exception_of_the_program_at_the_same_step_is_a_bug(failures, is_bug):
    exceptions = Exceptions()
    found = [bool(exceptions.add(each)) for each in failures]
    assert found == [False] * (len(failures) - 1) + [is_bug]


@pytest.mark.parametrize(
    "words, message",
    [
        (["--max-restarts", "-1"], "at least 0"),
        (["--max-restarts", "many"], "'many'"),
        (["--output-timeout", "0"], "seconds above 0"),
        (["--standby", "json"], "needs --max-restarts"),
        (["--max-restarts", "1", "--standby", "json", "--by", "mpiexec"], "--by"),
        (["--max-restarts", "1", "--standby", "json,trch"], "'trch' is not an installed module"),
        (["--max-restarts", "1", "--standby", ""], "not an installed module"),
        (["--max-restarts", "1", "--standby", "mpi4py.MPI"], "would initialize MPI"),
    ],
)
def test_unusable_options_are_refused_before_anything_starts(words, message):
    with pytest.raises(UsageError, match=message):
        main.main(["-n", "1", *words, "-m", "json"])


@pytest.fixture
def launch_failing(tmp_path, monkeypatch):
    """A function that launches `exit 3` in place of an mpiexec, with one restart."""
    failing = command.Command(("sh", "-c", "exit 3"), {}, None)
    monkeypatch.setattr(Placement, "command", lambda *_: failing)
    words = ["-n", "1", "--max-restarts", "1", "--run-dir", str(tmp_path)]
    return lambda *more: main.main([*words, *more, "-m", "json"])


def test_a_signal_between_attempts_stops_the_launch(launch_failing, tmp_path, monkeypatch):
    monkeypatch.setattr(Placement, "recover", lambda *_: signal.raise_signal(signal.SIGINT) or "")
    assert launch_failing() == 3
    verdict, why = outcome.read(tmp_path)
    assert verdict == outcome.STOP and "exit code 3" in why


def test_the_timeout_between_attempts_ends_as_within_one(launch_failing, tmp_path, monkeypatch):
    monkeypatch.setattr(restart, "run_clock", SimpleNamespace(now=lambda: run_clock.now() + 1000))
    assert launch_failing("--timeout", "999") == 124
    assert outcome.read(tmp_path).verdict == outcome.STOP


def test_a_full_disk_ends_the_restarts_with_a_message(launch_failing, monkeypatch, capfd):
    def make_current(attempt):
        if attempt.number:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(attempts.Attempt, "make_current", make_current)
    assert launch_failing() == 75
    assert capfd.readouterr().err.endswith("cannot be written: No space left on device\n")


def test_the_history_names_a_node_that_the_cleanup_left_out(launch_failing, tmp_path, monkeypatch):
    lost = {"n1"}
    monkeypatch.setattr(Placement, "lost_nodes", lambda _: set(lost))
    monkeypatch.setattr(Placement, "recover", lambda *_: lost.add("n2") or "")
    assert launch_failing() == 3
    first, second = history.read(tmp_path)
    assert first.cause == f"{second.cause}; left out: n2"


def test_a_rank_of_an_earlier_attempt_leaves_the_run_directory_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(attempts, "own", attempts.Attempt(str(tmp_path), "old", 0))
    attempts.own.make_current()
    outcome.write_saved(tmp_path, 5)
    attempts.Attempt(str(tmp_path), "new", 1).make_current()
    outcome.write_saved(tmp_path, 3)
    outcome.write(tmp_path, outcome.Outcome(outcome.DONE))
    records.failed(tmp_path, 1, "Timeout", "", "", 1)
    assert outcome.read_saved(tmp_path)[0] == 5
    assert outcome.read(tmp_path) is None and not records.failures(tmp_path)


@pytest.mark.parametrize(
    "text, line",
    [
        ("; not arrived: ranks 2, 3; rank 2: no answer", "rank 2 of 4 on node2 hangs; rank 0 f"),
        (
            "; not arrived: ranks 1, 2; rank 2 on node2 (pid 7), step 3, its process is stopped",
            "rank 2 of 4 on node2 hangs; rank 0 failed",
        ),
        ("; rank 2 on node2 (pid 7), step 3, its process is gone", "rank 2 of 4 on node2 is gone"),
        ("", "rank 0 of 4 on node1 failed"),
    ],
)
def test_a_timeout_is_blamed_on_the_rank_that_was_waited_for(text, line):
    first = cause.Cause(0, "node1", f"failed: Timeout: not ended after 5 s{text}", "", 1)
    assert cause.blame_missing(first, {2: records.Process(2, "node2", 7)}).line(4).startswith(line)


def test_a_launch_within_a_rank_does_not_inherit_the_restart_count():
    variables = {"MPITRAIN_LAUNCH": "a", "MPITRAIN_RUN_DIR": "run", "MPITRAIN_RESTART_COUNT": "2"}
    assert launch.attempt(variables) == ("run", "a", 2)
    assert launch.attempt(launch.rank_environment({}, variables)) is None


def test_a_torn_line_of_the_history_does_not_spoil_the_next(tmp_path):
    (tmp_path / attempts.HISTORY).write_text('{"event": "start"}\n{"event": "e')
    attempts.record(tmp_path, "end")
    assert [event["event"] for event in attempts.history(tmp_path)] == ["start", "end"]


def test_optimizer_steps_count_on_from_the_noted_step(monkeypatch):
    monkeypatch.setattr(steps, "_offset", None)
    monkeypatch.setattr(steps, "made", 4)
    assert steps.current() is None
    steps.note_step(100)
    steps.made += 2
    assert steps.current() == 102
    with pytest.raises(UsageError, match="give an integer"):
        steps.note_step(1.5)


def test_time_in_which_the_launcher_was_suspended_is_not_a_hang(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(run_clock, "_state", (0.0, 0.0))
    monkeypatch.setattr(run_clock, "monotonic", lambda: clock.now)
    monkeypatch.setattr(tree, "is_stopped", lambda pid: False)
    watched = health.Health(stopped_timeout=10, output_timeout=10)
    found = []
    for gap in [3600] + [1] * 9:
        clock.now += gap
        found.append(watched.check({}) is not None)
    assert found == [False] * 9 + [True]


def test_standby_ranks_that_cannot_start_are_reported_and_do_not_end_the_launch(monkeypatch):
    def spawn():
        raise BlockingIOError(errno.EAGAIN, "no more processes")

    monkeypatch.setattr(standby, "DELAY", -1.0)
    said = []
    ranks = standby.Standby(lambda: SimpleNamespace(spawn=spawn), said.append)
    ranks.poll()
    assert ranks.take(None, lambda: False) is None
    assert len(said) == 1 and "no more processes" in said[0]
