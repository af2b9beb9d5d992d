"""`mpitrain launch` as its users meet it: what the ranks learn, their output, bad input.

How a launch ends: see test_launch_ends; which mpiexec or srun starts it: see test_launch_command.
"""

import os
import shlex
import subprocess
import sys

import pytest
from launched import COMMAND, LIMIT, PROGRAMS, execute, mpitrain

from mpitrain.cli.launcher import command

pytestmark = pytest.mark.exits


@pytest.mark.each_mpi
@pytest.mark.smoke
def test_every_rank_learns_who_it_is_before_the_program_runs(run_launch):
    ended = run_launch(3, "who.py", "--steps", "7", variables={"OMP_NUM_THREADS": "2"})
    assert ended.code == 0, ended
    assert sorted(ended.output) == [
        f"[{rank}] {rank} 3 {rank} 3 {rank} 3 forkserver 2 True __main__ --steps 7"
        for rank in range(3)
    ]


@pytest.mark.each_mpi
@pytest.mark.long
def test_threads_and_ranks_together_fill_the_cores_and_no_more(run_launch):
    cores = len(os.sched_getaffinity(0))
    for ranks in (1, cores + 1):
        ended = run_launch(ranks, "who.py")
        assert f" {max(1, cores // ranks)} True" in ended.output[0], ended


@pytest.mark.long
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
def test_openmp_binds_ranks_to_separate_cores(environ):
    environ["OMP_PROC_BIND"] = "close"
    program = PROGRAMS / "openmp_cores.py"
    launched = mpitrain("launch", "-n", 2, program, environ=environ, code=0)
    assert "shared: False False" in launched.stdout
    mpiexec = command.own_mpiexec(command.find_mpi())
    plain = command.local(mpiexec, command.find_mpi(), 2, 2, [sys.executable, program], root=True)
    ended = execute(*plain.argv, environ=environ | plain.settings, code=0)
    assert "shared: True False" in ended.stdout


@pytest.mark.long
@pytest.mark.each_mpi
def test_the_hosts_of_horovodrun_may_be_this_one(environ):
    ended = mpitrain(
        "launch",
        "-np",
        3,
        "-H",
        "localhost:4",
        "--timeout",
        200,
        PROGRAMS / "who.py",
        environ=environ,
        code=0,
    )
    assert sorted(line.split()[1:3] for line in ended.stdout.splitlines()) == [
        [str(rank), "3"] for rank in range(3)
    ]


def test_a_module_runs_like_a_script(run_launch):
    ended = run_launch(2, ["-m", "this"])
    assert ended.code == 0, ended
    assert {
        "[0] Explicit is better than implicit.",
        "[1] Explicit is better than implicit.",
    } <= set(ended.output)
    assert "independent copies" not in str(ended)


@pytest.mark.long
def test_ranks_that_use_torch_without_a_group_are_reported(run_launch):
    ended = run_launch(2, ["-m", "torch.version"])
    assert ended.code == 0 and "the 2 ranks ran as independent copies" in ended.errors[-1], ended


@pytest.mark.long
def test_accelerate_joins_the_ranks_on_cpus(run_launch):
    ended = run_launch(2, "accelerator_on_cpus.py", variables={"CUDA_VISIBLE_DEVICES": ""})
    assert ended.code == 0 and not ended.errors, ended


@pytest.mark.long
def test_the_ranks_of_one_node_listen_on_the_loopback_only(run_launch):
    ended = run_launch(2, "listeners.py", variables={"CUDA_VISIBLE_DEVICES": ""})
    assert ended.code == 0 and sorted(ended.output) == ["[0] []", "[1] []"], ended


@pytest.mark.long
@pytest.mark.each_mpi
def test_after_two_dashes_any_program_runs(environ, tmp_path):
    text = "echo ${OMPI_COMM_WORLD_RANK:-$PMI_RANK} says $1"
    ended = mpitrain(
        "launch",
        "-n",
        2,
        "--run-dir",
        tmp_path,
        *shlex.split("-- sh -c"),
        text,
        "sh",
        "--hello",
        environ=environ,
        code=0,
    )
    assert sorted(ended.stdout.splitlines()) == ["[0] 0 says --hello", "[1] 1 says --hello"]
    mpitrain("launch", "-n", 2, "--", "sh", "-c", "exit 3", environ=environ, code=3)


@pytest.mark.each_mpi
def test_what_a_rank_says_of_another_stays_its_own_words(environ):
    ended = mpitrain(
        "launch",
        "-n",
        2,
        "--",
        "echo",
        "[rank 1] is slow, [rank 0] is not",
        environ=environ,
        code=0,
    )
    assert sorted(ended.stdout.splitlines()) == [
        f"[{rank}] [rank 1] is slow, [rank 0] is not" for rank in range(2)
    ]


@pytest.mark.long
def test_output_into_a_full_disk_ends_no_job(environ, tmp_path):
    words = [*COMMAND, "launch", "-n", "1", "--", "sh", "-c", "echo word; sleep 1; touch done"]
    with open("/dev/full", "w") as full:
        ended = subprocess.run(
            words, env=environ, cwd=tmp_path, timeout=LIMIT, stdout=full, stderr=full, check=False
        )
    assert ended.returncode == 0 and (tmp_path / "done").exists()


@pytest.mark.each_mpi
@pytest.mark.long
@pytest.mark.smoke
@pytest.mark.parametrize("options, prefix", [((), "[{}] "), (("--no-tag-output",), "")])
def test_lines_stay_whole_and_carry_their_rank(run_launch, options, prefix):
    ended = run_launch(3, "lines.py", options=options)
    assert ended.code == 0, ended.errors
    expected = [
        prefix.format(rank) + f"<{str(rank) * 5000} {line}>"
        for rank in range(3)
        for line in range(20)
    ]
    expected += [prefix.format(rank) + f"no end {rank}" for rank in range(3)]
    assert sorted(ended.output) == sorted(expected)
    assert sorted(ended.errors) == [
        prefix.format(rank) + f"words of {rank} on the other stream" for rank in range(3)
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments, said",
    [
        (["-n", "2", "no/such.py"], "'no/such.py': no such script"),
        (["-n", "0", str(PROGRAMS / "who.py")], "-n 0: give a number of ranks of at least 1"),
        (["-n", "two", str(PROGRAMS / "who.py")], "-n two: give a number"),
        ([str(PROGRAMS / "who.py")], "give -n RANKS"),
        (["-n", "2"], "nothing to run"),
        (["-n", "2", "--"], "nothing to run after '--'"),
        (["-n", "2", "--", "nonesuch"], "'nonesuch': no such program"),
        (["-n", "2", "--tmieout", "3", "x.py"], "did you mean '--timeout'?"),
        (["-n", "2", "--timeout", "0", "x.py"], "give seconds above 0"),
        (["-n", "2", "--mpi", "/no/mpiexec", str(PROGRAMS / "who.py")], "no such program"),
        (["-n", "2", "--by", "jsrn -n 2", str(PROGRAMS / "who.py")], "give a launcher"),
        (["-n", "2", "--by", "srun '-n", str(PROGRAMS / "who.py")], "no closing quotation"),
        (["-n", "3", "-H", "localhost:2", "x.py"], "-n 3: the hosts have only 2 slots"),
        (["-H", "localhost:2", "--by", "mpiexec", "x.py"], "--hosts and --by both say where"),
        (["-n", "2", "--run-dir", "/proc/x", str(PROGRAMS / "who.py")], "can be written"),
    ],
)
def test_bad_input_is_one_line_with_the_remedy(environ, arguments, said):
    ended = mpitrain("launch", *arguments, environ=environ, code=2)
    assert ended.stdout == ""
    assert len(ended.stderr.splitlines()) == 1
    assert said in ended.stderr


def test_an_unknown_command_is_told_the_nearest(environ):
    ended = mpitrain("lanch", environ=environ, code=2)
    assert ended.stderr == "mpitrain: unknown command 'lanch'; did you mean 'launch'?\n"


@pytest.mark.long
def test_ranks_that_do_not_see_each_others_processes_exchange_messages(environ):
    if os.geteuid() != 0:
        pytest.skip("only root makes a PID namespace")
    if command.find_mpi().vendor == "Open MPI":
        pytest.skip("Open MPI 5.0.11 itself crashes there, before the first message")
    ended = mpitrain(
        "launch",
        "-n",
        2,
        *shlex.split("-- unshare --pid --fork"),
        sys.executable,
        "-m",
        "mpi4py",
        PROGRAMS / "separate.py",
        environ=environ,
        code=0,
    )
    assert ended.stdout.count("sum 2, slots False") == 2
    assert "start their containers with one PID namespace" in ended.stderr
    ended = mpitrain("launch", "-n", 2, PROGRAMS / "separate.py", environ=environ, code=0)
    assert ended.stdout.count("sum 2, slots True") == 2
