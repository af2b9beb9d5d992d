"""`mpitrain launch --stage-env` on one node. tests/cluster and tests/slurm have several."""

import signal
from pathlib import Path

import launched
import pytest
import small_venv

from mpitrain.cli.launcher import command
from mpitrain.cli.launcher.stage_env import copies

pytestmark = pytest.mark.exits
OPTION = "--stage-env=it's local"


@pytest.fixture(autouse=True)
def marker(tmp_path, monkeypatch, environ):
    """Launch from a small, activated venv; return the path of its module."""
    python = small_venv.create(tmp_path / "env")
    monkeypatch.setattr(launched, "COMMAND", [str(python), "-m", "mpitrain"])
    monkeypatch.chdir(tmp_path)
    environ["PATH"] = f"{python.parent}:{environ['PATH']}"
    return tmp_path / "env" / small_venv.PACKAGES / "marker.py"


@pytest.mark.each_mpi
@pytest.mark.long
def test_a_restart_runs_from_its_copy_while_later_jobs_get_a_new_one(start_launch, marker, environ):
    def later_job():
        return launched.mpitrain(
            "launch", "-n1", OPTION, "--", "env/bin/where", environ=environ, code=0
        )

    first = start_launch(3, "staged.py", options=[OPTION, "--max-restarts=1", "--standby=marker"])
    first.wait_for("the standby ranks are ready", errors=True)
    (old,) = Path.cwd().glob("it's local/**/marker.py")
    marker.write_text("VALUE = 2\n")
    second = later_job()
    Path("kill").touch()
    ended = first.finish()
    third = later_job()

    assert ended.code == 0, ended
    assert sorted(line for line in ended.output if "] 1 " in line) == [
        f"[{rank}] 1 {who}{old}" for rank in range(3) for who in ("", "rank ", "worker ")
    ]
    (new,) = Path.cwd().glob("it's local/**/marker.py")
    assert second.stdout == third.stdout == f"[0] 2 {new}\n"
    assert "100%" in second.stderr and "in place: the base interpreter" in second.stderr
    assert "100%" not in third.stderr and "reusing the copy on 1 of 1" in third.stderr


@pytest.mark.each_mpi
@pytest.mark.long
def test_staging_and_ranks_start_with_the_pid_of_a_killed_mpiexec(
    run_launch, tmp_path, monkeypatch
):
    program = str(launched.PROGRAMS / "stale_sessions.py")
    monkeypatch.setattr(launched, "COMMAND", [launched.COMMAND[0], program])
    variables = {"TMPDIR": str(tmp_path)}
    ended = run_launch(1, ["--", "env/bin/where"], options=[OPTION], variables=variables)
    assert ended.code == 0 and "it's local" in ended.output[0], ended
    is_open_mpi = command.find_mpi().vendor == "Open MPI"
    assert len(list(tmp_path.glob("ompi.*/pmix.*"))) == (0 if is_open_mpi else 2)


@pytest.mark.long
@pytest.mark.parametrize(
    "number, code", [(signal.SIGINT, 76), (signal.SIGUSR1, 75)], ids=["stop", "requeue"]
)
def test_a_signal_during_staging_starts_no_ranks(start_launch, tmp_path, number, code):
    other = copies.place("it's local", str(tmp_path / "env"), "other").absolute()
    copies.prepare(other)
    with copies.partial(other, 0):
        running = start_launch(2, "staged.py", options=[OPTION])
        running.wait_for("waiting for another job", errors=True)
        assert launched.processes_with(str(tmp_path / "env"))
        running.process.send_signal(number)
        ended = running.finish()
        launched.until(lambda: not launched.processes_with(str(tmp_path / "env")))
    assert (ended.code, ended.output) == (code, []), ended
