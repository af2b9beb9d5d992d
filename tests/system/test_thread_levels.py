"""An MPI that allows less than THREAD_MULTIPLE: right all the same, overlapping less."""

import subprocess
import sys
from pathlib import Path

import pytest

from mpitrain.runtime import launch

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.rare
@pytest.mark.parametrize("level", ["single", "serialized"])
def test_the_verbs_and_the_optimizer_work_with_fewer_threads(level):
    environ = launch.rank_environment({"MPITRAIN_THREAD_LEVEL": level})
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "mpitrain",
            "launch",
            "-n",
            "2",
            "-m",
            "pytest",
            "-q",
            "--with-mpi",
            "tests/mpi/test_verbs.py",
            "tests/mpi/test_optimizer.py",
            "tests/mpi/test_optimizer_networks.py",
            "-k",
            "asynchronous or groups or buckets or barrier or twenty_steps or inside_backward",
        ],
        cwd=ROOT,
        env=environ,
        capture_output=True,
        text=True,
        timeout=550,
        stdin=subprocess.DEVNULL,
        check=False,
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-3000:]
    assert f"thread_level: {level}" in done.stdout
    assert " passed" in done.stdout and "Isend" not in done.stderr
