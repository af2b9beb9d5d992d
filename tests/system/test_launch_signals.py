"""Programs that do not poll the request to stop: their signals, and the outcome of their runs."""

import signal
import time

import pytest
from launched import until

from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.exits
WARNING = ("requeue", "warned of the time limit")  # what a batch script writes


def running(start_launch, ranks, *words, program="handles.py"):
    launched = start_launch(ranks, program, *words, options=("--timeout", "100"))
    for rank in range(ranks):
        launched.wait_for(f"[{rank}] running")
    return launched


def got(ended):
    return sorted(line for line in ended.output if " got " in line)


@pytest.mark.long
@pytest.mark.parametrize(
    "name, exits, code",
    [
        pytest.param("SIGUSR1", 0, 75, marks=pytest.mark.each_mpi),
        pytest.param("SIGTERM", 143, 76, marks=pytest.mark.each_mpi),
        ("SIGUSR2", 75, 75),
        ("SIGHUP", 0, 76),
        ("SIGINT", 1, 76),
    ],
)
def test_a_signal_reaches_each_handler_once_and_rank_0_has_time_to_save(
    start_launch, name, exits, code
):
    launched = running(start_launch, 3, name, "SIGTERM", f"exit={exits}")
    launched.process.send_signal(signal.Signals[name])
    ended = launched.finish()
    assert got(ended) == [f"[{rank}] got {name}" for rank in range(3)], ended
    assert "[0] saved" in ended.output and ended.code == code, ended


@pytest.mark.each_mpi
@pytest.mark.long
def test_ctrl_c_raises_keyboard_interrupt(start_launch):
    launched = running(start_launch, 3)
    launched.process.send_signal(signal.SIGINT)
    ended = launched.finish()
    assert "[0] saved" in ended.output and ended.code == 76, ended
    assert len(ended.errors) == 1, "nothing is said against a save that mpitrain cannot see"


@pytest.mark.long
@pytest.mark.parametrize(
    "asked, handled, name",
    [
        (WARNING, ["SIGUSR1", "SIGTERM"], "SIGUSR1"),
        pytest.param(WARNING, ["SIGTERM"], "SIGTERM", marks=pytest.mark.long),
        pytest.param(
            ("stop", "cancelled"), ["SIGUSR1", "SIGTERM"], "SIGTERM", marks=pytest.mark.long
        ),
    ],
)
def test_a_request_by_file_becomes_a_signal(start_launch, asked, handled, name):
    launched = running(start_launch, 1, *handled)
    outcome.ask(launched.run_dir, *asked)
    assert got(launched.finish()) == [f"[0] got {name}"]
    assert outcome.read(launched.run_dir) == asked


@pytest.mark.long
def test_later_signals_arrive_too(start_launch):
    launched = running(start_launch, 1, "SIGUSR1", "SIGTERM", "again")
    for count, number in enumerate([signal.SIGUSR1, signal.SIGUSR1, signal.SIGTERM], 1):
        launched.process.send_signal(number)
        until(lambda count=count: launched.read(launched.output).count(" got ") == count)
    (launched.run_dir / "go").touch()
    assert got(launched.finish()) == ["[0] got SIGTERM", "[0] got SIGUSR1", "[0] got SIGUSR1"]


@pytest.mark.each_mpi
@pytest.mark.long
def test_sigterm_without_a_handler_ends_the_job_at_once(start_launch):
    launched = running(start_launch, 3)
    sent = time.monotonic()
    launched.process.terminate()
    ended = launched.finish()
    assert time.monotonic() - sent < 25  # a program that saves gets 30 s
    assert ended.code == 143 and outcome.read(launched.run_dir) == ("stop", "ended by SIGTERM")


@pytest.mark.long
def test_a_handler_on_rank_0_alone_has_time_to_save(start_launch):
    launched = running(start_launch, 3, "SIGTERM", "first")
    launched.process.terminate()
    ended = launched.finish()
    assert "[0] saved" in ended.output and ended.code == 76, ended


@pytest.mark.long
def test_a_program_that_polls_once_an_epoch_is_not_interrupted_before(start_launch):
    launched = running(start_launch, 2, program="polls_late.py")
    launched.process.send_signal(signal.SIGINT)
    ended = launched.finish()
    assert {"[0] saved", "[1] saved"} <= set(ended.output) and ended.code == 76, ended


@pytest.mark.long
def test_a_handler_may_communicate_though_the_signal_comes_during_a_collective(start_launch):
    launched = running(start_launch, 2, "barrier", program="ddp_handles.py")
    launched.process.send_signal(signal.SIGUSR1)
    ended = launched.finish()
    assert {"[0] saved", "[1] saved"} <= set(ended.output) and ended.code == 75, ended


@pytest.mark.long
def test_rank_0_saves_though_its_backward_waits_for_a_rank_that_has_stopped(start_launch):
    launched = running(start_launch, 2, "backward", program="ddp_handles.py")
    launched.process.send_signal(signal.SIGUSR1)
    ended = launched.finish()
    assert {"[0] saved", "[1] saved"} <= set(ended.output) and ended.code == 75, ended


def test_a_program_that_finishes_after_the_warning_is_done(start_launch):
    launched = running(start_launch, 2)
    launched.process.send_signal(signal.SIGUSR1)
    launched.wait_for("asked the ranks", errors=True)
    (launched.run_dir / "go").touch()
    ended = launched.finish()
    assert ended.code == 0 and outcome.read(launched.run_dir).verdict == "done", ended
    assert ended.errors[0].endswith("at the next step; warned by SIGUSR1")


@pytest.mark.long
def test_a_program_with_its_own_checkpoints_is_requeued_any_number_of_times(run_launch, tmp_path):
    (tmp_path / "exits.py").write_text("raise SystemExit(75)")
    (tmp_path / "killed.py").write_text("import os; os.kill(os.getpid(), 9)")
    verdicts = []
    for name in ["exits.py"] * 3 + ["killed.py"] * 3:
        run_launch(1, [str(tmp_path / name)])
        verdicts.append(outcome.read(tmp_path / "run").verdict)
    assert verdicts == ["requeue"] * 5 + ["stop"]  # three crashes in a row still end it


@pytest.mark.long
def test_a_program_that_ignores_the_warning_is_ended_in_time_to_requeue_it(run_launch, tmp_path):
    (tmp_path / "run").mkdir()
    outcome.ask(tmp_path / "run", *WARNING)
    ended = run_launch(
        1,
        "handles.py",
        options=("--keep-stop", "--timeout", "100"),
        variables={"MPITRAIN_JOB_END": str(int(time.time()) + 25)},
    )
    assert ended.code == 75 and "just before the time limit" in ended.errors[-1], ended
    assert outcome.read(tmp_path / "run").verdict == "requeue"
