"""The deadlines of MPI_Init and MPI_Finalize, with the real library hanging in them."""

import re
import subprocess
import sys

import pytest
from launched import LIMIT, PROGRAMS, fake

from mpitrain.cli.launcher import command
from mpitrain.runtime.preemption import outcome

pytestmark = [pytest.mark.exits, pytest.mark.smoke]
PLAIN = ["--", sys.executable, str(PROGRAMS / "deadlines.py")]
WAYS = pytest.mark.parametrize("program", ["deadlines.py", PLAIN], ids=["start", "plain"])
# Open MPI's does this now and then, if its ranks exit inside MPI_Finalize.
HANGING_MPIEXEC = """
import subprocess, sys, time
subprocess.run([{real!r}, *sys.argv[1:]])
if "-n" in sys.argv:
    time.sleep(600)
"""


@pytest.mark.each_mpi
@pytest.mark.long
@WAYS
def test_a_hanging_mpi_init_is_warned_of_and_ends_the_job(run_launch, program):
    ended = run_launch(2, program, "init", variables={"MPITRAIN_WARN_AFTER": "1"})
    assert ended.code != 0 and ended.seconds < 100, ended
    for seconds in (1, 2):
        assert f"MPI_Init has not returned after {seconds} s; either another rank" in str(ended)
    assert re.match(r"mpitrain launch: rank 0 of 2 on \S+ failed: Timeout", ended.errors[-1]), ended


@pytest.mark.long
def test_a_timeout_ends_the_job_although_mpiexec_misses_the_exit(run_launch):
    # MPICH's mpiexec misses an exit now and then. Behind a shell that stays, it always does.
    program = ["--", "sh", "-c", '"$@"; sleep 150', "sh", *PLAIN[1:]]
    ended = run_launch(2, program, "init")
    assert ended.code == 1 and ended.seconds < 100, ended
    assert "failed: Timeout: MPI_Init has not returned after 2 s" in ended.errors[-1], ended


@pytest.mark.each_mpi
@pytest.mark.long
@WAYS
def test_a_finished_run_is_done_although_mpi_finalize_hangs(run_launch, tmp_path, program):
    ended = run_launch(3, program, "finalize", variables={"MPITRAIN_FINALIZE_TIMEOUT": "1"})
    assert ended.code == 0 and ended.seconds < 100, ended
    assert "MPI_Finalize has not returned after 1 s" in str(ended)
    assert outcome.read(tmp_path / "run").verdict == "done"
    if program == "deadlines.py":
        assert sum("exit handler" in line for line in ended.output) == 3
        assert run_launch(2, "fail.py", "kill").code != 0  # the next launch is judged by itself


@pytest.mark.each_mpi
@pytest.mark.long
def test_a_failed_run_fails_although_mpi_finalize_and_mpiexec_hang(run_launch, tmp_path):
    real = command.own_mpiexec(command.find_mpi())
    mpiexec = fake(tmp_path, "mpiexec", HANGING_MPIEXEC.format(real=real))
    ended = run_launch(
        3,
        PLAIN,
        "finalize",
        "raises",
        options=["--mpi", mpiexec],
        variables={"MPITRAIN_FINALIZE_TIMEOUT": "1"},
    )
    assert ended.code == 1 and outcome.read(tmp_path / "run").verdict == "failed", ended
    assert re.match(r"mpitrain launch: rank 0 of 3 (on \S+ )?failed", ended.errors[-1]), ended


@pytest.mark.each_mpi
def test_a_killed_mpiexec_leaves_no_session_directory(run_launch, tmp_path):
    if command.find_mpi().vendor != "Open MPI":
        pytest.skip("only Open MPI has a session directory")
    program = ["--", "sh", "-c", 'test -d "$TMPDIR/ompi.$PPID" && kill -KILL $PPID']
    ended = run_launch(1, program, variables={"TMPDIR": str(tmp_path)})
    assert ended.code == 137 and not list(tmp_path.glob("ompi.*")), ended


@pytest.mark.each_mpi
@pytest.mark.long
def test_one_rank_may_call_mpi_finalize_itself(run_launch):
    ended = run_launch(3, "deadlines.py", "direct")
    assert ended.code == 0 and not ended.errors, ended


@pytest.mark.long
@pytest.mark.parametrize("timeout", ["600", "4"])
def test_a_rank_may_work_on_after_the_shutdown(run_launch, timeout):
    ended = run_launch(
        2,
        "deadlines.py",
        "works",
        variables={"MPITRAIN_FINALIZE_TIMEOUT": "3", "MPITRAIN_TIMEOUT": timeout},
    )
    assert ended.code == 0 and "[1] finished" in ended.output, ended


def test_the_soft_limit_on_locked_memory_is_raised(environ):
    code = (
        "from resource import *; hard = getrlimit(RLIMIT_MEMLOCK)[1]; "
        "setrlimit(RLIMIT_MEMLOCK, (0, hard)); import mpitrain; mpitrain.init(); "
        "assert getrlimit(RLIMIT_MEMLOCK)[0] == hard != 0"
    )
    subprocess.run([sys.executable, "-c", code], env=environ, timeout=LIMIT, check=True)
