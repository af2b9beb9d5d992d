"""How a launch ends: failures that are named, requests, interrupts; no process is left."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from launched import COMMAND, LIMIT, PROGRAMS, execute, until

from mpitrain.cli.launcher import tree
from mpitrain.runtime.preemption import outcome

pytestmark = pytest.mark.exits
FAILURE_SECONDS = 60  # of a busy machine; the others would wait for ever
DEATHS = {  # how rank 1 fails: exit code, and what the last line must say of it
    "exit_with_3": (3, "exit code 3"),
    "exit_with_words": (1, "--data='x': no such file"),
    "raise_usage_error": (1, "UsageError: bucket_bytes=0: a bucket holds at least one parameter"),
    "divide_by_zero": (1, "ZeroDivisionError: division by zero"),
    "crash": (128 + signal.SIGSEGV, ""),
    "kill": (128 + signal.SIGKILL, ""),
    "leave_early": (None, ""),
}


@pytest.mark.each_mpi
@pytest.mark.few(3)
@pytest.mark.parametrize("how", DEATHS)
def test_a_failing_rank_ends_all_and_is_named_last_and_once(run_launch, how):
    code, words = DEATHS[how]
    ended = run_launch(4, "fail.py", how)
    assert ended.code == code or (code is None and ended.code != 0), ended
    assert ended.seconds < FAILURE_SECONDS
    assert ended.errors[-1].startswith("mpitrain launch: rank 1 of 4 on "), ended
    assert words in ended.errors[-1]
    assert sum("mpitrain launch: rank" in line for line in ended.errors) == 1


@pytest.mark.long
@pytest.mark.each_mpi
def test_the_stack_of_a_hidden_rank_that_crashes_is_shown(run_launch):
    ended = run_launch(2, "fail.py", "crash", options=("--show-rank", "0"))
    assert any(re.match(r"\[1\] .* in crash$", line) for line in ended.errors), ended
    assert "last hidden lines" in ended.errors[0] and "rank 1 of 2" in ended.errors[-1], ended


@pytest.mark.each_mpi
def test_the_signal_that_killed_the_only_rank_is_named(run_launch, tmp_path):
    """With more ranks, mpiexec may reap this one first and name another."""
    (tmp_path / "killed.py").write_text("import os; os.kill(os.getpid(), 9)")
    ended = run_launch(1, [str(tmp_path / "killed.py")])
    assert ended.code == 137 and "was ended by SIGKILL (9)" in ended.errors[-1], ended


def test_the_signal_of_a_process_is_known_until_it_is_reaped():
    with subprocess.Popen(["sleep", "100"]) as process:
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert tree.exit_status(process.pid) == (signal.SIGKILL, 0)
    assert tree.exit_status(process.pid) is None


@pytest.mark.each_mpi
def test_an_mpi_abort_ends_all_with_its_code(run_launch):
    ended = run_launch(4, "fail.py", "abort")  # MPICH may lose what says which rank it was
    assert ended.code == 5, ended
    assert ended.seconds < FAILURE_SECONDS
    told = any(re.match(r"\[1\] (Abort\(5\)|MPI_ABORT)", line) for line in ended.errors)
    last = r"rank 1 of 4 on \S+ called MPI_Abort" if told else r"rank |.*no rank left a cause"
    assert re.match(f"mpitrain launch: ({last})", ended.errors[-1]), ended


@pytest.mark.long
@pytest.mark.each_mpi
def test_a_usage_error_on_every_rank_is_one_line(run_launch):
    ended = run_launch(4, "fail.py", "raise_usage_error", "everywhere")
    assert ended.code == 1
    assert len(ended.errors) == 1, ended
    assert ended.errors[0].endswith("; at fail.py:26 in raise_usage_error")
    assert ended.output == []


@pytest.mark.long
def test_of_other_errors_one_traceback_is_shown(run_launch):
    ended = run_launch(4, "fail.py", "divide_by_zero", "everywhere")
    assert sum("Traceback" in line for line in ended.errors) == 1, ended
    assert not any("runpy" in line or "start.py" in line for line in ended.errors)
    rank = re.match(r"mpitrain launch: rank (\d) of 4 ", ended.errors[-1])[1]
    assert all(line.startswith(f"[{rank}] ") for line in ended.errors[:-1]), ended


@pytest.mark.long
@pytest.mark.parametrize(
    "how, told",
    [
        (
            "returns",
            r"rank 1 of 2 on \S+ failed: Disagreement: this rank has ended its program after 7 "
            r"steps, and rank 0 still trains, in \w+\.\w+\(\) at uneven.py:\d+ in train; .*"
            r"mpitrain.Sampler, or train within `with optimizer.join\(\):`$",
        ),
        (
            "exits",
            r"rank 1 of 2 on \S+ failed: Disagreement: this rank has ended its program, and "
            r"rank 0 waits in comm.all_reduce\(\) at uneven.py:\d+ in <module>; ",
        ),
        pytest.param(
            "waits",
            r"this rank waits in comm.\w+\(\) at .*, and rank \d waits in comm",
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_rank_that_stops_before_the_others_is_named_at_once(run_launch, how, told):
    ended = run_launch(2, "uneven.py", how)
    assert ended.code == 1
    assert re.search(told, ended.errors[-1]), ended
    assert "[0] through" not in ended.output
    assert ended.seconds < 60  # after rank 1 has stopped; the deadline is at 100


@pytest.mark.long
def test_a_rank_that_catches_its_error_and_ends_lets_the_others_finish(run_launch):
    ended = run_launch(2, "catches.py", 2, options=("--timeout", "200"))
    assert ended.code == 0 and "[0] results" in ended.output, ended
    assert "skipped MPI_Finalize after " in ended.errors[-1]


@pytest.mark.long
@pytest.mark.rare
def test_if_they_do_not_finish_that_rank_is_the_cause_and_not_one_that_is_killed(run_launch):
    ended = run_launch(2, "catches.py", 150, options=("--timeout", "200"))
    assert ended.code == 1, ended
    assert re.search("rank 1 of 2 .* failed: Timeout: .* the program has ended", ended.errors[-1])


@pytest.mark.long
@pytest.mark.each_mpi
def test_ranks_that_ignore_the_request_to_end_are_killed(run_launch):
    ended = run_launch(3, "fail.py", "divide_by_zero", "deaf")
    assert ended.seconds < 2 * FAILURE_SECONDS, ended  # they would sleep for 150
    assert ended.errors[-1].endswith("ZeroDivisionError: division by zero")


@pytest.mark.each_mpi
@pytest.mark.long
def test_the_first_interrupt_asks_and_the_second_ends(start_launch):
    asked = start_launch(2, "steps.py")
    asked.wait_for("stepping")
    asked.process.send_signal(signal.SIGINT)
    ended = asked.finish()
    assert ended.code == 76, ended  # as `outcome` says: not done, and not to be run again
    assert sorted(ended.output)[:2] == ["[0] saved", "[0] stepping"]
    assert "asked the ranks to save and stop" in ended.errors[0]

    deaf = start_launch(2, "steps.py", "deaf")
    deaf.wait_for("stepping")
    deaf.process.send_signal(signal.SIGINT)
    deaf.wait_for("asked the ranks", errors=True)
    deaf.process.send_signal(signal.SIGINT)
    ended = deaf.finish()
    assert ended.code == 130, ended
    assert "second interrupt" in ended.errors[-1]


@pytest.mark.long
@pytest.mark.parametrize("before", ["", "echo x; sleep 1; rm -r $MPITRAIN_RUN_DIR;"])
def test_ranks_save_though_nobody_reads_on_or_the_run_directory_is_gone(environ, tmp_path, before):
    """A Ctrl-C also ends the `tee` behind the launch, and /tmp is tidied up in long runs."""
    code = f"{before} until test -e $MPITRAIN_RUN_DIR/stop; do echo x; sleep 0.1; done; touch saved"
    with subprocess.Popen(
        [*COMMAND, "launch", "-n", "1", "--", "sh", "-c", code],
        env=environ,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
    ) as launched:
        for _ in range(1 + before.count("echo")):
            launched.stdout.readline()
        launched.send_signal(signal.SIGINT)
        launched.stdout.close()
        assert launched.wait(LIMIT) == outcome.CODES[outcome.STOP]
    assert (tmp_path / "saved").exists()


@pytest.mark.long
def test_a_sigterm_that_comes_twice_is_one(start_launch):
    """As make passes on what was sent to its whole group."""
    asked = start_launch(2, "steps.py", "held")
    asked.wait_for("stepping")
    asked.process.terminate()
    asked.wait_for("asked the ranks", errors=True)
    asked.process.terminate()
    (asked.run_dir / "go").touch()
    ended = asked.finish()
    assert ended.code == 76, ended
    assert "[0] saved" in ended.output, ended
    assert len(ended.errors) == 1, ended


@pytest.mark.each_mpi
@pytest.mark.long
def test_ranks_have_time_to_save_when_a_scheduler_signals_mpiexec_too(start_launch, environ):
    environ["PBS_JOBID"] = "7.server"
    launched = start_launch(2, "slow_save.py")
    for rank in "01":
        launched.wait_for(f"[{rank}] stepping")
    for pid in [launched.process.pid, *launched.processes()]:
        os.kill(pid, signal.SIGTERM)
    ended = launched.finish()
    assert ended.code == 76 and {"[0] saved", "[1] saved"} <= set(ended.output), ended


@pytest.mark.each_mpi
def test_ranks_that_outlive_mpiexec_are_killed(start_launch):
    launched = start_launch(2, "slow_save.py")
    launched.wait_for("stepping")
    assert launched.processes()
    children = Path(f"/proc/{launched.process.pid}/task/{launched.process.pid}/children")
    os.kill(int(children.read_text()), signal.SIGKILL)
    assert launched.finish().code != 0
    assert not launched.processes()


def test_a_terminate_signal_asks_for_a_stop(start_launch):
    launched = start_launch(2, "steps.py")
    launched.wait_for("stepping")
    launched.process.terminate()
    ended = launched.finish()
    assert ended.code == 76, ended
    assert "[0] saved" in ended.output


@pytest.mark.long
def test_after_nohup_the_end_of_the_terminal_is_not_heard(environ, tmp_path):
    code = "touch begun; sleep 1; test ! -e $MPITRAIN_RUN_DIR/stop"
    with subprocess.Popen(
        ["nohup", *COMMAND, "launch", "-n", "1", "--", "sh", "-c", code],
        env=environ,
        cwd=tmp_path,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as launched:
        until((tmp_path / "begun").exists)
        launched.send_signal(signal.SIGHUP)
        assert launched.wait(LIMIT) == 0


def test_a_warning_asks_for_a_stop_and_a_requeue(start_launch):
    warned = start_launch(2, "steps.py")
    warned.wait_for("stepping")
    warned.process.send_signal(signal.SIGUSR1)
    ended = warned.finish()
    assert ended.code == 75 and "[0] saved" in ended.output, ended
    assert outcome.read(warned.run_dir) == ("requeue", "warned by SIGUSR1")
    assert (warned.run_dir / "stop").read_text() == "requeue\nwarned by SIGUSR1\n"


@pytest.mark.long
def test_a_request_of_an_earlier_launch_is_forgotten(start_launch):
    first = start_launch(1, "steps.py")
    first.run_dir.mkdir(exist_ok=True)
    first.wait_for("stepping")
    first.process.send_signal(signal.SIGINT)
    assert first.finish().code == 76
    assert (first.run_dir / "stop").exists()
    second = start_launch(1, "steps.py")
    second.wait_for("stepping")
    assert not (second.run_dir / "stop").exists()


@pytest.mark.long
def test_a_request_that_is_to_be_kept_is_heeded(start_launch, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "stop").touch()
    ended = start_launch(1, "steps.py", options=("--keep-stop",)).finish()
    assert ended.code == 76 and "[0] saved" in ended.output, ended


@pytest.mark.long
def test_a_timeout_ends_all_ranks_and_leaves_no_process(start_launch):
    launched = start_launch(3, "steps.py", options=("--timeout", "25"))
    launched.wait_for("stepping")
    assert len(launched.processes()) >= 3
    ended = launched.finish()
    assert ended.code == 124, ended
    assert "--timeout 25 s" in ended.errors[-1]
    until(lambda: not launched.processes())


@pytest.mark.each_mpi
def test_killing_one_rank_from_outside_ends_the_others(start_launch):
    launched = start_launch(3, "steps.py")
    launched.wait_for("stepping")
    assert len(launched.processes()) >= 3
    record = (launched.run_dir / "rank.2").read_text()
    os.kill(int(record.partition('"pid": ')[2].rstrip("}")), signal.SIGKILL)
    ended = launched.finish()
    assert ended.code == 128 + signal.SIGKILL, ended
    assert ended.errors[-1].startswith("mpitrain launch: rank 2 of 3 on ")
    until(lambda: not launched.processes())


@pytest.mark.each_mpi
@pytest.mark.parametrize("variables", [{}, {"PBS_JOBID": "7.server"}], ids=["shell", "batch job"])
def test_killing_the_launcher_itself_leaves_no_rank(start_launch, environ, variables):
    environ.update(variables)
    launched = start_launch(2, "steps.py")
    launched.wait_for("stepping")
    assert len(launched.processes()) >= 2
    launched.process.kill()
    until(lambda: not launched.processes())


@pytest.mark.long
@pytest.mark.each_mpi
def test_output_that_nobody_reads_ends_the_job(environ):
    """Else chatter.py would talk for ever."""
    line = f"{sys.executable} -m mpitrain launch -n 2 {PROGRAMS / 'chatter.py'} | head -3"
    ended = execute("bash", "-c", f"set -o pipefail; {line}", environ=environ)
    assert ended.returncode == 141
    assert ended.stderr == ""
