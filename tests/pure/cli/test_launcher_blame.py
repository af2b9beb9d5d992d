"""Which rank is blamed, and whether the job runs again. srun is a mock that only prints."""

import json
import os
import time
from dataclasses import asdict, replace

import pytest

from mpitrain.cli.launcher import output, verdict
from mpitrain.cli.launcher.command import Command
from mpitrain.cli.launcher.exceptions import Exceptions
from mpitrain.cli.launcher.job import Job
from mpitrain.runtime import cause
from mpitrain.runtime.cause import Death
from mpitrain.runtime.records import Failure

PAIR = "/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547"
REMOTE = "NCCL error: remote process exited or there was a network error"
GLOO = f"RuntimeError: [{PAIR}] Connection closed by peer [10.0.0.2]:4711"
NCCL = f"torch.distributed.DistBackendError: {REMOTE}\nncclRemoteError: A call failed"
STORE = (
    "torch.distributed.DistNetworkError: Failed to recv, got 0 bytes. Connection was likely "
    "closed. Did the remote server shutdown or crash?"
)
MPI = "mpitrain.errors.PeerFailed: the MPI library failed: Exception: Unknown error class"
TIMEOUT = f"RuntimeError: [{PAIR}] Timed out waiting 1800000ms for recv operation to complete"
SYSTEM = "mpitrain.errors.PeerFailed: barrier: NCCL failed on rank 0: ncclSystemError: System call"
WATCHDOG = f"[Rank 0] Process group watchdog thread terminated with exception: {REMOTE}"
BUG = "ValueError: no data"
USAGE = "NCCL error in: NCCLUtils.cpp:94, invalid usage\nncclInvalidUsage: Duplicate GPU detected"
EXITED = "Exited with exit code 1"
LATER = 1000  # seconds: a record that is written after srun's report, or by a clock that is ahead


def failure(rank, error, seconds=-1.0, code=1):
    name, _, message = error.partition(": ")
    kind = name.rpartition(".")[2]
    return Failure(rank, f"n{rank}", time.time() + seconds, kind, message, f"{error}\n", code, 5)


def srun(rank, how):
    return f"srun: error: n{rank}: task {rank}: {how}"


@pytest.fixture
def judge(tmp_path):
    def judge(lines, *failures, ended=()):
        """Return the verdict and the reason of a job on several nodes whose srun prints `lines`."""
        for one in failures:
            (tmp_path / f"failed.{one.rank}").write_text(json.dumps(asdict(one)))
        for rank in ended:
            (tmp_path / f"ended.{rank}").touch()
        argv = ("sh", "-c", 'printf "%s\\n" "$@" >&2; exit 1', "srun", *lines)
        with Job(Command(argv, {}, output.SRUN), 4, tmp_path, dict(os.environ), watch=False) as job:
            code = job.run()
        return verdict.decide(None, code, job.first, job.records.failures, "")

    return judge


def assert_blames(outcome, expected, rank, words=""):
    assert outcome.verdict == expected and outcome.why.startswith(f"rank {rank} "), outcome
    assert words in outcome.why


@pytest.mark.parametrize("order", [1, -1], ids=["kill first", "survivor first"])
@pytest.mark.parametrize("error", [GLOO, NCCL, STORE, MPI], ids=["gloo", "NCCL", "store", "MPI"])
def test_a_killed_rank_is_blamed_for_the_error_of_a_survivor(judge, error, order):
    lines = [srun(1, "Killed"), srun(0, EXITED)][::order]
    assert_blames(judge(lines, failure(0, error)), "requeue", 1, "on n1 was ended by SIGKILL")


def test_ranks_that_srun_has_ended_are_passed_over(judge):
    lines = [srun(0, EXITED), srun(1, "Terminated"), srun(2, "Exited with exit code 143")]
    handler = failure(2, ": exit code 143", LATER, code=143)
    outcome = judge([*lines, srun(3, "Out Of Memory")], failure(0, GLOO), handler)
    assert_blames(outcome, "requeue", 3, "rank 0 lost a peer (RuntimeError: ")


def test_survivors_that_the_watchdog_of_nccl_aborts_are_passed_over(judge):
    aborted = "srun: error: n0: tasks 0-1: Aborted (core dumped)"
    outcome = judge([f"0: {WATCHDOG}", f"1: {WATCHDOG}", aborted, srun(2, "Killed")])
    assert_blames(outcome, "requeue", 2, "SIGKILL")


def test_a_kill_is_blamed_for_the_exit_of_a_survivors_signal_handler(judge):
    outcome = judge([srun(1, "Killed"), srun(0, EXITED)], failure(0, ": exit code 1", LATER))
    assert_blames(outcome, "requeue", 1, "SIGKILL")


def test_the_word_of_open_mpi_counts_as_that_of_srun(judge):
    lines = ["prterun noticed that process rank 1 with PID 7 on node n1 exited on", "signal 9"]
    assert_blames(judge(lines, failure(0, GLOO)), "requeue", 1, "SIGKILL")


@pytest.mark.parametrize(
    "error, ending", [(GLOO, "Terminated"), (TIMEOUT, "Killed"), (SYSTEM, "Killed")]
)
def test_an_error_of_communication_alone_requeues(judge, error, ending):
    outcome = judge([srun(0, EXITED), srun(1, ending)], failure(0, error))
    assert_blames(outcome, "requeue", 0, "failed: ")


@pytest.mark.parametrize(
    "error",
    [
        BUG,
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "mpitrain.errors.Broken: all_gather on rank 2: OutOfMemoryError: CUDA out of memory",
        f"torch.distributed.DistBackendError: {USAGE}",
        f"mpitrain.errors.PeerFailed: barrier: NCCL failed on rank 2: {USAGE}",
        "torch.distributed.DistBackendError: ncclUnhandledCudaError: Cuda failure 'out of memory'",
        f"RuntimeError: [enforce fail at {PAIR}] op.preamble.length <= op.nbytes. 8 vs 4",
        "mpi4py.MPI.Exception: Invalid rank, error stack:",
    ],
)
def test_a_bug_fails_the_job_and_is_not_restarted_twice(judge, error):
    """Its `finally` block has cut rank 0 off, and Slurm has killed rank 1 before it has ended."""
    lines = [srun(1, "Killed"), srun(0, EXITED), srun(3, "Terminated"), srun(2, EXITED)]
    bug, exceptions = failure(2, error), Exceptions()

    assert_blames(judge(lines, failure(0, GLOO, -2), bug), "failed", 2, "failed: ")
    assert not exceptions.add(bug) and exceptions.add(bug)


def test_a_clock_that_is_ahead_does_not_hide_a_bug(judge):
    assert_blames(judge([srun(0, EXITED), srun(1, "Killed")], failure(0, BUG, LATER)), "failed", 0)


def test_a_bug_of_a_program_that_leaves_no_records_fails_the_job(judge):
    lines = [f"0: {GLOO}", srun(0, EXITED), srun(1, EXITED), srun(2, "Terminated")]
    assert_blames(judge(lines), "failed", 1)


def test_a_rank_that_has_left_the_others_waiting_in_gloo_is_a_bug(judge):
    outcome = judge([srun(0, EXITED), srun(2, "Killed")], failure(0, GLOO), ended=[1])
    assert_blames(outcome, "failed", 0, "rank 1 had ended its program")


@pytest.mark.parametrize(
    "death, blamed",
    [(Death(2.0, 9), 1), (Death(4.0, 9), 0), (Death(2.0, 9, is_ours=True), 0)],
    ids=["before the survivor's end", "by mpiexec", "by the launcher"],
)
def test_on_one_host_only_a_kill_from_outside_is_blamed(death, blamed):
    failures = {0: replace(failure(0, GLOO), time=1.0)}
    first = cause.first_cause(failures, {0: Death(3.0, code=1), 1: death}, set(), {}, None)
    assert first.rank == blamed


def test_the_records_of_a_supervisor_name_the_killed_rank():
    killed = replace(failure(1, ": SIGKILL (9)", 0, code=137), kind=cause.SIGNAL)
    failures = {0: failure(0, ": exit code 1"), 1: killed}
    assert cause.first_cause(failures, {}, set(), {}, None, logged_loss={0}).rank == 1


def test_a_handled_exception_stays_the_cause_if_gloo_aborts_another_rank():
    handled, failures = failure(0, BUG), {0: failure(0, GLOO)}
    first = cause.first_cause(failures, {1: Death(time.time(), 6, host="n1")}, set(), {}, None)
    assert cause.hidden_failure(first, [handled], failures, 2) == handled
