"""How a plain script ends: quickly after a failure, whatever the other ranks do; else in order."""

import re
import subprocess
import sys

import pytest
from launched import LIMIT, PROGRAMS, mpitrain, since

pytestmark = pytest.mark.exits
SOON = 60  # seconds in which all have ended; what the others are left in would last for 150


@pytest.fixture
def leaving(environ, tmp_path):
    """The file that rank 0 of the program writes as it leaves."""
    environ["LEAVING"] = str(tmp_path / "leaving")
    return tmp_path / "leaving"


def run(environ, *arguments):
    """Return what became of two ranks of the program, without `mpitrain.start`."""
    printed = mpitrain(
        "launch", "-n", 2, "--print", PROGRAMS / "exits.py", *arguments, environ=environ, code=0
    ).stdout
    assert "-m mpitrain.start " in printed
    return subprocess.run(
        printed.replace("-m mpitrain.start ", ""),
        shell=True,
        env=environ,
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )


def exit_code_of_rank_0(environ, leaving, how):
    """Return the rank's own: MPICH's mpiexec may report 9, for the other rank that it killed."""
    # It can also miss the exit of a shell, but not its death by a signal.
    script = '"$@"; echo $? >> "$LEAVING.code"; kill -9 $$'
    mpitrain(
        "launch",
        "-n",
        2,
        "--",
        "sh",
        "-c",
        script,
        "sh",
        sys.executable,
        PROGRAMS / "exits.py",
        how,
        environ=environ,
    )
    return int(leaving.with_suffix(".code").read_text().split()[0])


def unmarked(text):
    """Return `text` without rank marks, which MPICH also puts where a line came in two pieces."""
    return re.sub(r"\[mpitrain:\d+\] ", "", text)


@pytest.mark.each_mpi
@pytest.mark.long
@pytest.mark.parametrize("loaded_by", ["mpitrain", "mpi4py"])
def test_an_uncaught_exception_ends_all_ranks_at_once(environ, leaving, loaded_by):
    ended = run(environ, "uncaught", loaded_by)
    assert since(leaving) < SOON
    assert ended.returncode == 1
    assert "ValueError: a bad batch" in unmarked(ended.stderr)


@pytest.mark.long
def test_a_failed_communicator_that_is_shut_down_keeps_nobody_at_the_exit(environ, leaving):
    assert exit_code_of_rank_0(environ, leaving, "shutdown") == 3
    assert since(leaving) < SOON


@pytest.mark.long
def test_an_interrupt_inside_a_blocking_call_breaks_the_communicator_and_ends_the_job(
    environ, leaving
):
    assert exit_code_of_rank_0(environ, leaving, "interrupt") == 130
    assert since(leaving) < SOON
    told = leaving.read_text().splitlines()
    assert len(told) == 2
    assert all(
        text.startswith(
            "the Communicator failed earlier: barrier(): interrupted by KeyboardInterrupt"
        )
        for text in told
    ), told


@pytest.mark.long
def test_at_the_end_the_others_wait_for_a_rank_that_still_works(environ):
    ended = run(environ, "busy")
    assert ended.returncode == 0, ended
    assert "results" in ended.stdout


@pytest.mark.each_mpi
@pytest.mark.long
def test_the_message_of_the_rank_that_aborts_is_never_lost(environ, leaving):
    """Without `mpitrain launch`: the rank prints it, then ends all ranks by MPI_Abort."""
    printed = mpitrain(
        "launch", "-n", 2, "--print", PROGRAMS / "exits.py", "uncaught", environ=environ, code=0
    ).stdout
    for _ in range(3):
        ended = subprocess.run(
            printed,
            shell=True,
            env=environ,
            capture_output=True,
            text=True,
            timeout=LIMIT,
            check=False,
        )
        assert ended.returncode != 0
        assert "rank 0 of 2: ValueError: a bad batch" in unmarked(ended.stderr)


@pytest.mark.long
def test_a_worker_that_runs_the_program_again_is_told_how_to_guard_it(environ):
    ended = mpitrain("launch", "-n", 2, PROGRAMS / "unguarded.py", environ=environ)
    assert ended.returncode != 0
    assert "put the main code under `if __name__ == '__main__':`" in ended.stderr, ended


@pytest.mark.each_mpi
@pytest.mark.long
def test_the_end_of_a_forked_child_is_not_that_of_its_rank(environ):
    ended = run(environ, "fork")
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("2.0") == 2


@pytest.mark.long
def test_a_repeated_call_after_the_shutdown_says_so_each_time(environ):
    environ = {**environ, "MALLOC_PERTURB_": "165", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
    said = mpitrain(
        "launch", "-n", 2, "--no-tag-output", PROGRAMS / "bound_after.py", environ=environ, code=0
    ).stdout
    assert said.count("the Communicator is shut down") == 18, said


def test_the_outcome_lies_in_the_run_directory_wherever_the_program_has_gone(environ, tmp_path):
    code = (
        "import mpitrain, os; from mpitrain import Ending; comm = mpitrain.init(); "
        "os.chdir('/'); Ending(comm).done()"
    )
    subprocess.run(
        [sys.executable, "-c", code],
        env={**environ, "MPITRAIN_RUN_DIR": "."},
        cwd=tmp_path,
        timeout=LIMIT,
        check=True,
    )
    assert (tmp_path / "outcome").read_text().startswith("done")


def test_a_program_that_hides_tracebacks_keeps_its_exit_code(environ, tmp_path):
    program = tmp_path / "quiet.py"
    program.write_text("import sys\nsys.tracebacklimit = 0\nsys.exit(3)")
    ended = mpitrain("launch", "-n", 1, program, environ=environ)
    assert ended.returncode == 3 and ended.stderr.endswith("exit code 3\n"), ended


@pytest.mark.long
def test_an_exit_within_a_round_gets_one_warning(run_launch):
    ended = run_launch(2, "open_round.py")
    assert ended.code == 0, ended
    assert sum("call optimizer.synchronize()" in line for line in ended.errors) == 1, ended
