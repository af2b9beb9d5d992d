"""Launches that get the signals which PBS and LSF document. Neither scheduler is installed."""

import os
import signal
import time

import pytest
from launched import until

from mpitrain.cli.launcher import why

pytestmark = [pytest.mark.exits, pytest.mark.long]


def send(pids, number):
    for pid in pids:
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
