"""`mpitrain launch --max-restarts` on one host, with a program that keeps its own checkpoint."""

import os
import signal
import sys

import pytest
from launched import PROGRAMS, processes_with, until

from mpitrain.runtime import attempts, records
from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.exits
TOTAL = f"[0] total {3 * sum(range(10))}"
PROGRAM = str(PROGRAMS / "restarted.py")


def restarts(count, *more):
    return ("--max-restarts", str(count), *more)


def ends(tmp_path):
    return [event for event in attempts.history(tmp_path / "run") if event["event"] == "end"]


def starts(tmp_path):
    return (tmp_path / "starts").read_text().splitlines()


def assert_finished(ended, tmp_path, first_steps):
    assert (ended.code, ended.output[-1]) == (0, TOTAL), ended
    found = [line.partition(", standby")[0] for line in starts(tmp_path)]
    assert found == [f"attempt {n} from {step}, old []" for n, step in enumerate(first_steps)]
    assert outcome.read(tmp_path / "run").verdict == outcome.DONE
    mark = f"MPITRAIN_RUN_DIR={tmp_path / 'run'}"
    environments = [path.read_bytes() for path in tmp_path.glob("pid-*")]
    assert environments and all(mark.encode() in each for each in environments)
    assert not processes_with(mark)


@pytest.mark.each_mpi
@pytest.mark.long
def test_a_killed_rank_and_one_exception_at_two_steps_are_survived(run_launch, tmp_path):
    faults = ["SIGKILL@2", "raise@4", "raise@7"]
    ended = run_launch(3, "restarted.py", tmp_path, *faults, options=restarts(3))
    assert_finished(ended, tmp_path, [0, 2, 4, 8])
    assert [event.get("rank") for event in ends(tmp_path)] == [1, 1, 1, None]
    assert "killed" in ends(tmp_path)[0]["cause"].replace("SIGKILL", "killed")
    assert ended.errors[-2].endswith("failed: ValueError: bad batch")
    assert ended.errors[-1] == "mpitrain launch: restart 3 of 3, on 3 ranks"


@pytest.mark.long
@pytest.mark.few(1)
@pytest.mark.parametrize(
    "fault, words", [("raise@2", "twice after step 2"), ("raise-untold@2", "mt.note_step")]
)
def test_the_same_exception_twice_ends_the_launch(run_launch, tmp_path, fault, words):
    ended = run_launch(2, "restarted.py", tmp_path, *[fault] * 5, options=restarts(9))
    assert ended.code == 1 and len(ends(tmp_path)) == 2, ended
    assert words in ended.errors[-1] and "ValueError: bad batch" in ended.errors[-2]
    assert outcome.read(tmp_path / "run").verdict == outcome.FAILED


@pytest.mark.long
def test_an_exception_after_a_background_save_is_reported_as_the_cause(run_launch, tmp_path):
    ended = run_launch(3, "raises_after_save.py", tmp_path / "checkpoints", "1")
    assert ended.code == 1 and "rank 1 of 3" in ended.errors[-1], ended
    assert ended.errors[-1].endswith("failed: ValueError: bad batch")


@pytest.mark.long
def test_a_stopped_rank_is_named_and_replaced(run_launch, tmp_path):
    variables = {"MPITRAIN_TIMEOUT": "1"}  # plain mpi4py does not read it; the launcher does
    ended = run_launch(
        3, "restarted.py", tmp_path, "SIGSTOP@5", options=restarts(1), variables=variables
    )
    assert_finished(ended, tmp_path, [0, 6])
    assert "rank 1 of 3" in ended.errors[0] and "SIGSTOP" in ended.errors[0]


@pytest.mark.rare
def test_a_silent_job_is_restarted_after_the_output_timeout(run_launch, tmp_path):
    options = restarts(1, "--output-timeout", "15")
    ended = run_launch(3, "restarted.py", tmp_path, "wait@5", options=options)
    assert_finished(ended, tmp_path, [0, 6])
    assert "no rank has printed anything for 15 s" in ended.errors[0]


@pytest.mark.long
def test_after_the_last_restart_a_killed_job_is_requeued(run_launch, tmp_path):
    ended = run_launch(2, "restarted.py", tmp_path, *["SIGKILL@2"] * 3, options=restarts(1))
    assert ended.code != 0 and len(ends(tmp_path)) == 2, ended
    assert ended.errors[-1].endswith("--max-restarts 1 is reached")
    assert outcome.read(tmp_path / "run").verdict == outcome.REQUEUE
    assert outcome.starts(tmp_path / "run") == [0], "a restart is not a start of the job"


@pytest.mark.long
def test_any_program_is_restarted_and_its_rank_named(run_launch, tmp_path):
    program = ["--", sys.executable, PROGRAM]
    ended = run_launch(3, program, tmp_path, "SIGKILL@2", "SIGTERM@5", options=restarts(2))
    assert_finished(ended, tmp_path, [0, 2, 6])
    assert [event.get("rank") for event in ends(tmp_path)] == [1, 1, None]


@pytest.mark.parametrize(
    "code, count, verdict",
    [(3, 3, "failed"), pytest.param(75, 1, "requeue", marks=pytest.mark.long)],
)
def test_an_exit_code_is_a_failure_unless_it_asks_for_a_requeue(
    run_launch, tmp_path, code, count, verdict
):
    ended = run_launch(1, ["--", "sh", "-c", f"exit {code}"], options=restarts(2))
    assert (ended.code, len(ends(tmp_path))) == (code, count), ended
    assert outcome.read(tmp_path / "run").verdict == verdict


@pytest.mark.long
def test_a_failure_after_a_request_to_stop_is_not_restarted(start_launch, tmp_path):
    launch = start_launch(2, "restarted.py", tmp_path, "wait@2", options=restarts(5))
    launch.wait_for("waiting")
    outcome.ask(launch.run_dir, outcome.REQUEUE, "warned")
    os.kill(records.processes(launch.run_dir)[1].pid, signal.SIGKILL)
    ended = launch.finish()
    assert ended.code != 0 and len(ends(tmp_path)) == 1, ended
    assert outcome.read(launch.run_dir).verdict == outcome.REQUEUE


@pytest.mark.long
def test_standby_ranks_take_over_and_ignore_a_warning_before(start_launch, tmp_path):
    options = restarts(2, "--standby", "colorsys")
    launch = start_launch(3, "restarted.py", tmp_path, "wait@2", options=options)
    launch.wait_for("waiting")
    launch.wait_for("the standby ranks are ready", errors=True)
    mine = set(launch.processes())
    standby = mine.intersection(processes_with("MPITRAIN_STANDBY="))
    ranks = standby.intersection(processes_with("PMI_RANK=") + processes_with("PMIX_RANK="))
    assert len(ranks) == 3
    for pid in ranks:
        os.kill(pid, signal.SIGUSR1)
    until(lambda: not any(map(has_pending_signal, ranks)))
    os.kill(records.processes(launch.run_dir)[1].pid, signal.SIGKILL)
    ended = launch.finish()
    assert_finished(ended, tmp_path, [0, 2])
    assert [line.partition("standby ")[2] for line in starts(tmp_path)] == ["False", "True"]
    assert {process.pid for process in records.processes(launch.run_dir).values()} == ranks


def has_pending_signal(pid):
    with open(f"/proc/{pid}/status") as status:
        return any(int(line.split()[1], 16) for line in status if line.startswith("ShdPnd"))
