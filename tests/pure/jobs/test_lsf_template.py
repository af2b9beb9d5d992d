"""The batch script for LSF, run by bash with a launcher that only takes notes."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from patience import PATIENCE, until

SCRIPT = Path(__file__).parents[3] / "jobs" / "rendered" / "train-generic-lsf.lsf"
JOB = {"LSB_JOBID": "7", "LSB_JOBNAME": "train_text", "LSB_DJOB_NUMPROC": "8"}
# Stands for `python -m mpitrain`: waits to be asked, and leaves the outcome that it was asked for.
LAUNCHER = """#!/bin/bash
[[ $3 != preflight ]] || exit 0
trap "" USR1 USR2   # the ranks only take note of them
run=runs/train_text-7
echo 0 >> $run/starts
touch started
while [[ ! -e $run/stop ]]; do sleep 0.02; done
cp $run/stop $run/outcome
"""


@pytest.mark.parametrize(
    "number, code, said",
    [
        (
            signal.SIGUSR1,
            75,
            "requeue: warned of the time limit",
        ),  # so many minutes before the limit
        (signal.SIGUSR2, 75, "requeue: warned of the time limit"),  # at the limit, ten minutes left
        (signal.SIGTERM, 76, "stop: ended by SIGTERM"),
    ],
)
def test_at_lsfs_signals_the_run_saves_and_exit_code_75_asks_for_another(
    tmp_path, number, code, said
):
    """LSF signals every process of the job: one that is not trapped ends the script."""
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").write_text(LAUNCHER)
    (tmp_path / ".venv/bin/python").chmod(0o755)
    script = subprocess.Popen(
        ["bash", SCRIPT],
        text=True,
        stdout=subprocess.PIPE,
        cwd="/",
        env={**os.environ, **JOB, "LS_SUBCWD": str(tmp_path)},
    )
    until((tmp_path / "started").exists)
    script.send_signal(number)
    assert said in script.communicate(timeout=PATIENCE)[0]
    assert script.returncode == code
