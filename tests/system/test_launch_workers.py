"""How the workers of launched ranks start, and what a forked one must not keep alive."""

import re
import subprocess
import sys

import pytest
from launched import LIMIT, PROGRAMS, execute, mpitrain, processes_with, until

pytestmark = pytest.mark.exits
# `mpitrain.start` on a node that seems to have Slingshot
ON_SLINGSHOT = """
import pathlib, sys
from mpitrain import start
from mpitrain.utils import rdma
rdma.SLINGSHOT_DEVICES = pathlib.Path(sys.argv[1])
start.main(sys.argv[2:])
"""


@pytest.mark.long
def test_workers_start_as_under_plain_python_where_a_fork_is_safe(run_launch):
    ended = run_launch(2, "workers.py", "fork")
    assert ended.code == 0, ended
    assert ended.output == ["[0] [[100, 201], [100, 201]]"]
    assert not [line for line in ended.errors if "forkserver" in line]


@pytest.mark.long
def test_elsewhere_only_a_fork_that_the_program_asks_for_is_warned_of(environ, tmp_path):
    (tmp_path / "cxi0").mkdir()
    ended = mpitrain(
        "launch",
        "-n",
        2,
        "--",
        sys.executable,
        "-c",
        ON_SLINGSHOT,
        tmp_path,
        PROGRAMS / "workers.py",
        "fork",
        environ=environ,
        code=0,
    )
    assert "[[100, 201], [100, 201]]" in ended.stdout  # the lambda sees what set_offset assigns
    assert ended.stderr.count("fork() after MPI_Init can corrupt memory") == 2


@pytest.mark.long
@pytest.mark.each_mpi
def test_a_killed_rank_ends_the_job_although_its_forked_worker_lives(run_launch):
    ended = run_launch(3, "orphan.py")
    assert ended.code == 137 and ended.output == [], ended
    # The signal is unknown if mpiexec reaps the rank first, and then names one that it has killed.
    assert re.search(r"rank 1 of 3 .*(SIGKILL|exited silently)", ended.errors[-1]), ended


@pytest.mark.long
@pytest.mark.each_mpi
def test_a_plain_mpiexec_ends_such_a_job_too(environ):
    printed = mpitrain("launch", "-n", 3, "--print", PROGRAMS / "orphan.py", environ=environ).stdout
    ended = subprocess.run(
        printed, shell=True, env=environ, capture_output=True, text=True, timeout=LIMIT, check=False
    )
    assert ended.returncode != 0 and "not ended" not in ended.stdout


@pytest.mark.long
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_protected_workers_survive_signals_but_not_their_rank(environ, tmp_path, method):
    environ["MARK"] = str(tmp_path)
    execute(sys.executable, PROGRAMS / "protected_workers.py", method, environ=environ, code=-9)
    until(lambda: not processes_with(f"MARK={tmp_path}"))
