"""A program for torch.distributed, started as people start one: which backend it gets."""

import sys
from importlib.metadata import entry_points
from pathlib import Path

import pytest
from launched import execute, mpitrain

from mpitrain.errors import Timeout
from mpitrain.runtime import launch

PROGRAM = """
import os, sys, torch, torch.distributed as dist
if "plain" in sys.argv:
    assert "MASTER_ADDR" not in os.environ and "RANK" not in os.environ
for name in sys.argv[1:]:
    told = {}
    if name.startswith("told-"):
        told = {"rank": int(os.environ["RANK"]), "world_size": 2}
        os.environ |= {"MASTER_ADDR": "localhost", "MASTER_PORT": "1"}  # where nobody listens
    dist.init_process_group(*{"none": [], "plain": []}.get(name, [name.removeprefix("told-")]),
                            **told)
    x = torch.ones(1)
    dist.all_reduce(x)
    if dist.get_rank() == 0:
        print("result", name, dist.get_backend_config(), int(x), flush=True)
    dist.destroy_process_group()
"""
LATE = """
import time
from datetime import timedelta
from mpi4py import MPI
MPI.COMM_WORLD.Barrier()  # one may have loaded torch much later than the other
dist.init_process_group(timeout=timedelta(seconds=15))
if dist.get_rank() == 1:
    time.sleep(150)
dist.all_reduce(torch.ones(1))
"""

pytestmark = pytest.mark.skipif(
    "mpitrain" not in {entry.name for entry in entry_points(group="torch.backends")},
    reason="installed before torch could find the backend: make install",
)


WAYS = {  # what a program may ask for, told-: with its rank and address, as Lightning does it
    "none": "cpu:mpitrain",
    "mpi": "cpu:mpi,cuda:mpi",
    "gloo": "cpu:gloo,cuda:gloo",
    "told-mpitrain": "cpu:mpitrain",
    "told-mpi": "cpu:mpi,cuda:mpi",
}


@pytest.fixture
def program(tmp_path):
    path = tmp_path / "train.py"
    path.write_text(PROGRAM)
    return path


def result(ended):
    assert ended.returncode == 0, ended
    return next(line for line in ended.stdout.splitlines() if "result" in line).split()[-2:]


@pytest.mark.long
def test_under_mpitrain_launch_every_way_works_and_a_rank_that_does_not_come_is_named(
    environ, program
):
    """In one launch, since most of its time goes into loading torch."""
    program.write_text(PROGRAM + LATE)
    ended = mpitrain("launch", "-n", 2, program, *WAYS, environ=environ)
    told = [line.split()[-3:] for line in ended.stdout.splitlines() if "result" in line]
    assert told == [[name, backend, "2"] for name, backend in WAYS.items()], ended
    assert ended.returncode
    assert f"{Timeout.__name__}: " in ended.stderr and "not arrived: rank 1" in ended.stderr
    line = program.read_text().splitlines().index("dist.all_reduce(torch.ones(1))") + 1
    assert f"train.py:{line}" in ended.stderr, ended.stderr


@pytest.mark.long
def test_under_plain_mpiexec(environ, program):
    mpiexec = Path(sys.executable).with_name("mpiexec")
    environ = {**environ, "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    ended = execute(mpiexec, "-n", "2", sys.executable, program, "plain", environ=environ)
    assert result(ended) == ["cpu:mpitrain", "2"]


@pytest.mark.long
def test_the_variable_leaves_torch_alone(environ, program):
    ended = mpitrain(
        "launch", "-n", 2, program, "none", environ={**environ, "MPITRAIN_BACKEND": "0"}
    )
    assert result(ended) == ["cpu:gloo", "2"]


def test_two_launches_at_once_meet_at_ports_of_their_own():
    ports = set()
    for name in ("one", "other"):
        variables = {"MPITRAIN_LAUNCH": name, "SLURM_JOB_ID": "7"}
        launch.export(launch.Identity(0, 2, 0, 2, "MPICH"), variables)
        ports.add(variables["MASTER_PORT"])
    assert len(ports) == 2
