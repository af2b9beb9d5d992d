"""Launches that get the signals which PBS and LSF document. Neither scheduler is installed."""

import os
import re
import signal
import time
from contextlib import suppress

import pytest
from launched import until

from mpitrain.cli.launcher import tree, why

pytestmark = [pytest.mark.exits, pytest.mark.long]


def send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):  # it may have ended with one that was killed before
            os.kill(pid, number)


def wait_for_ranks(launched, text):
    for rank in "01":
        launched.wait_for(f"[{rank}] {text}")


def release(launched):
    (launched.run_dir / "go").touch()
    return launched.finish()


def test_a_job_goes_on_after_a_suspension_longer_than_its_timeouts(start_launch, environ):
    environ |= {"MPITRAIN_TIMEOUT": "10", "MPITRAIN_WARN_AFTER": "10"}
    launched = start_launch(2, "scheduled.py", "all_reduce")
    wait_for_ranks(launched, "holding")
    until(lambda: why.pages(launched.run_dir).get(0, {}).get("waits"))
    pids = [launched.process.pid, *launched.processes()]
    send(pids, signal.SIGSTOP)
    time.sleep(10.5)
    resumed = time.time()
    send(pids, signal.SIGCONT)

    def has_waited_on():
        return why.pages(launched.run_dir).get(0, {}).get("time", 0) > resumed + 0.5

    until(lambda: launched.process.poll() is not None or has_waited_on())
    ended = release(launched)
    assert ended.code == 0 and not ended.errors, ended


def rank_pids(launched):
    wait_for_ranks(launched, "holding")
    return list(map(int, re.findall(r"holding (\d+)", launched.read(launched.output))))


@pytest.mark.each_mpi
@pytest.mark.parametrize("name, code", [("SIGUSR1", 75), ("SIGUSR2", 75), ("SIGINT", 76)])
def test_a_save_survives_lsf_signalling_every_process(start_launch, environ, name, code):
    environ["LSB_JOBID"] = "7"
    launched = start_launch(2, "scheduled.py", "save")
    wait_for_ranks(launched, "training")
    send([launched.process.pid, *launched.processes()], signal.Signals[name])
    send(rank_pids(launched), signal.Signals[name])  # mpiexec's copy may have merged with the first
    ended = release(launched)
    assert ended.code == code and "[1] finished" in ended.output, ended


def test_a_second_ctrl_c_ends_a_save_in_an_interactive_job(start_launch, environ):
    environ |= {"LSB_JOBID": "7", "LSB_INTERACTIVE": "Y"}
    launched = start_launch(2, "scheduled.py", "save")
    for stage in ("training", "holding"):
        wait_for_ranks(launched, stage)
        launched.process.send_signal(signal.SIGINT)
    assert launched.finish().code == 130 and not launched.processes()


@pytest.mark.each_mpi
@pytest.mark.parametrize("name, code", [("SIGCONT", 0), ("SIGKILL", -9)])
def test_the_ranks_follow_when_pbs_suspends_the_session(
    start_launch, environ, tmp_path_factory, name, code
):
    environ["PBS_JOBID"] = "7"
    environ["TMPDIR"] = str(tmp_path_factory.mktemp("pbs"))  # a killed mpiexec leaves its files
    launched = start_launch(2, "scheduled.py", "all_reduce")
    ranks, launcher = rank_pids(launched), launched.process.pid
    session = [pid for pid in launched.processes() if os.getsid(pid) == os.getsid(launcher)]
    assert session, "mpiexec has left the session"
    send([launcher, *session], signal.SIGSTOP)
    try:
        until(lambda: all(map(tree.is_stopped, ranks)))
    finally:
        send([*session, launcher], signal.Signals[name])
    assert (release(launched) if code == 0 else launched.finish()).code == code
    until(lambda: not launched.processes())
