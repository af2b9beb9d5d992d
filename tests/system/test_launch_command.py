"""Which mpiexec or srun starts the ranks: this environment's, the site's, or the one named."""

import os
import subprocess
import sys

import pytest
from launched import COMMAND, LIMIT, PROGRAMS, execute, fake, mpitrain, until

from mpitrain.cli.launcher import command

pytestmark = pytest.mark.exits


@pytest.mark.each_mpi
def test_another_mpis_mpiexec_on_path_is_not_taken(environ, tmp_path):
    fake(tmp_path, "mpiexec", "print('Intel(R) MPI Library for Linux* OS')")
    environ["PATH"] = f"{tmp_path}{os.pathsep}{environ['PATH']}"
    printed = mpitrain("launch", "-n", 2, "--print", PROGRAMS / "who.py", environ=environ, code=0)
    assert "mpitrain.start" in printed.stdout
    assert str(tmp_path) not in printed.stdout


@pytest.mark.each_mpi
def test_an_mpiexec_of_another_mpi_is_refused(environ, tmp_path):
    other = fake(tmp_path, "mpiexec", "print('Intel(R) MPI Library for Linux* OS')")
    ended = mpitrain(
        "launch", "-n", 2, "--mpi", other, PROGRAMS / "who.py", environ=environ, code=2
    )
    assert "belongs to Intel MPI" in ended.stderr


@pytest.mark.each_mpi
def test_what_is_printed_runs(environ):
    printed = mpitrain("launch", "-n", 2, "--print", PROGRAMS / "who.py", environ=environ, code=0)
    ended = subprocess.run(
        printed.stdout,
        shell=True,
        env=environ,
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=True,
    )
    assert ended.stdout.count("__main__") == 2


@pytest.mark.each_mpi
def test_singletons_are_refused_and_both_sizes_named(environ):
    ours = command.find_mpi().vendor
    environ |= (
        {"PMI_RANK": "2", "PMI_SIZE": "4"}
        if ours == "Open MPI"
        # the other's mpiexec
        else {"OMPI_COMM_WORLD_RANK": "2", "OMPI_COMM_WORLD_SIZE": "4"}
    )
    ended = execute(sys.executable, "-m", "mpitrain.start", PROGRAMS / "init.py", environ=environ)
    assert ended.returncode == 1
    line = next(line for line in ended.stderr.splitlines() if line.startswith("rank 2 of 4: "))
    assert "counts 4 ranks" in line
    assert "sees 1" in line
    assert "--mpi=pmix" in line


@pytest.mark.long
@pytest.mark.each_mpi
def test_a_job_of_two_programs_is_no_job_of_singletons(environ):
    library = command.find_mpi()
    one = [sys.executable, str(PROGRAMS / "init.py")]
    job = command.local(command.own_mpiexec(library), library, 1, 1, one, root=os.geteuid() == 0)
    ended = execute(*job.argv, ":", "-n", "2", *one, "second", environ=environ | job.settings)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("one of 3") == 3


FAKE_SRUN = """
import os, subprocess, sys
size = int(next(a for a in sys.argv if a.startswith("--ntasks=")).partition("=")[2])
program = sys.argv[sys.argv.index("--label") + 1:]
print("srun: options", *sys.argv[1:sys.argv.index("--label") + 1], file=sys.stderr)
ranks = [subprocess.Popen(program, stdout=subprocess.PIPE, text=True, env={
    **os.environ, "SLURM_PROCID": str(r), "SLURM_STEP_NUM_TASKS": str(size),
    "SLURM_LOCALID": str(r % 2), "SLURM_STEP_TASKS_PER_NODE": "2(x2)"}) for r in range(size)]
for rank, process in enumerate(ranks):
    for line in process.communicate()[0].splitlines():
        print(f" {rank}: {line}")
sys.exit(max(process.returncode for process in ranks))
"""


@pytest.mark.long
@pytest.mark.each_mpi
def test_inside_an_allocation_of_several_nodes_srun_starts_the_ranks(environ, tmp_path):
    fake(tmp_path, "srun", FAKE_SRUN)
    program = tmp_path / "told.py"
    program.write_text(
        "import os\nprint(*(os.environ[n] for n in ('RANK', 'WORLD_SIZE', "
        "'LOCAL_RANK', 'LOCAL_WORLD_SIZE', 'OMP_NUM_THREADS')))"
    )
    environ |= {
        "PATH": f"{tmp_path}{os.pathsep}{environ['PATH']}",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NUM_NODES": "2",
        "SLURM_NTASKS": "4",
        "SLURM_CPUS_PER_TASK": "3",
    }
    ended = mpitrain("launch", "--run-dir", tmp_path / "run", program, environ=environ, code=0)
    assert ended.stdout.splitlines() == [f"[{r}] {r} 4 {r % 2} 2 3" for r in range(4)]
    assert "--mpi=pm" in ended.stderr
    assert "--kill-on-bad-exit=1" in ended.stderr


@pytest.mark.long
def test_of_two_launches_in_one_allocation_each_ends_for_itself(environ, tmp_path):
    fake(tmp_path, "srun", FAKE_SRUN)
    (tmp_path / "fails.py").write_text("raise SystemExit(3)")
    (tmp_path / "waits.py").write_text(
        "import pathlib, time\npathlib.Path('begun').touch()\n"
        "while not pathlib.Path('over').exists(): time.sleep(0.1)"
    )
    environ |= {
        "PATH": f"{tmp_path}{os.pathsep}{environ['PATH']}",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NUM_NODES": "2",
    }
    words = ["launch", "-n", "1", "--nodes", "1"]
    with subprocess.Popen([*COMMAND, *words, "waits.py"], env=environ, cwd=tmp_path) as first:
        until((tmp_path / "begun").exists)
        mpitrain(*words, "fails.py", environ=environ, cwd=tmp_path, code=3)
        (tmp_path / "over").touch()
        assert first.wait(LIMIT) == 0


def test_in_a_job_of_one_node_its_ranks_are_started_without_srun(environ, tmp_path):
    """By srun, Hydra's own way, all ranks get the cores of one, or wait for ever within a step."""
    if command.find_mpi().vendor != "MPICH":
        pytest.skip("Open MPI's mpiexec may start its daemon by srun")
    fake(tmp_path, "srun", "import sys, time; time.sleep(250); sys.exit(1)")
    here = os.uname().nodename
    environ |= {
        "PATH": f"{tmp_path}{os.pathsep}{environ['PATH']}",
        "SLURMD_NODENAME": here,
        **dict.fromkeys(("SLURM_JOB_ID", "SLURM_JOBID"), "7"),
        **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES"), "1"),
        **dict.fromkeys(("SLURM_JOB_NODELIST", "SLURM_NODELIST"), here),
        "SLURM_TASKS_PER_NODE": "2",
        "SLURM_CPUS_ON_NODE": "2",
    }
    ended = mpitrain(
        "launch", "-n", 2, "--timeout", 200, PROGRAMS / "who.py", environ=environ, code=0
    )
    assert ended.stdout.count("__main__") == 2


def in_slurm(environ, tmp_path, **variables):
    """Return what srun is told in a job of three nodes with two tasks each."""
    fake(tmp_path, "srun", FAKE_SRUN)
    environ |= {
        "PATH": f"{tmp_path}{os.pathsep}{environ['PATH']}",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NUM_NODES": "3",
        "SLURM_NTASKS": "6",
        **variables,
    }
    (tmp_path / "exclude").write_text("node2\nnode5\n")
    ended = mpitrain(
        "launch",
        "-n",
        4,
        "--nodes",
        2,
        "--exclude",
        tmp_path / "exclude",
        "--print",
        PROGRAMS / "who.py",
        environ=environ,
        code=0,
    )
    return ended.stdout.split()


def test_of_an_allocation_only_the_good_nodes_are_used(environ, tmp_path):
    words = in_slurm(environ, tmp_path)
    assert {"--ntasks=4", "--nodes=2", "--ntasks-per-node=2", "--exclude=node2,node5"} < set(words)
    assert any(word.startswith("--mpi=pm") for word in words)


def test_what_the_site_says_of_srun_s_mpi_is_left_alone(environ, tmp_path):
    words = in_slurm(environ, tmp_path, SLURM_MPI_TYPE="cray_shasta")
    assert not any(word.startswith("--mpi=") for word in words)


@pytest.mark.long
@pytest.mark.each_mpi
def test_a_launcher_that_the_user_names_starts_the_ranks(environ, run_launch, tmp_path):
    mpiexec = command.own_mpiexec(command.find_mpi())
    is_open = "Open" in command.find_mpi().vendor
    root = " --allow-run-as-root" if is_open and os.geteuid() == 0 else ""
    ended = run_launch(2, "who.py", options=("--by", f"{mpiexec}{root} -n 2"))
    assert ended.code == 0, ended
    assert sorted(line.split()[0] for line in ended.output) == ["0", "1"]
    assert (tmp_path / "run" / "outcome").read_text().startswith("done\n")
