"""Installing mpitrain changes nothing for other programs, and a requested rank is never ignored."""

import sys
from pathlib import Path

import pytest
from launched import COMMAND, PROGRAMS, execute, in_turn

pytestmark = pytest.mark.long
PYTHON = [sys.executable]
LAUNCH = [*COMMAND, "launch", "-n"]
SRUN = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1"}
PMI = {"PMI_RANK": "0", "PMI_SIZE": "1"}
HEAD = """
import os, sys, pytest, torch, torch.distributed as dist

def joined(*backend, **options):
    dist.init_process_group(*backend, **options)
    x = torch.ones(1)
    dist.all_reduce(x, group=dist.new_group())
    dist.barrier()
    result = dist.get_backend_config().split(":")[-1], dist.get_rank(), x.item()
    dist.destroy_process_group()
    return result
"""


@pytest.fixture
def run(environ, tmp_path):
    def run(command, text, code=0, **variables):
        (tmp_path / "program.py").write_text(text)
        ended = execute(*command, "program.py", environ=environ | variables, cwd=tmp_path)
        assert ended.returncode == code, ended.stderr
        return ended

    return run


@pytest.mark.parametrize(
    "command, variables",
    [(PYTHON, SRUN | PMI | {"METHODS": "fork spawn"}), ([*LAUNCH, "1"], {"METHODS": "fork"})],
)
def test_children_of_a_rank_get_the_ranks_they_ask_for(run, command, variables):
    assert "spawned ok" in run(command, (PROGRAMS / "spawned.py").read_text(), **variables).stdout


def test_an_address_set_after_the_import_leaves_everything_to_torch(run):
    run(
        PYTHON,
        HEAD
        + """
os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
assert joined(rank=0, world_size=1) == ("gloo", 0, 1)
assert not {"mpi4py", "mpitrain.utils.torch_compat"} & set(sys.modules)
assert dist.monitored_barrier.__code__.co_filename == dist.distributed_c10d.__file__
""",
        **SRUN,
        **PMI,
    )


REQUESTED_RANKS = """
rank = int(os.environ["RANK"])
assert joined(rank=rank, world_size=3) == ("mpitrain", rank, 3)
assert joined(rank=2 - rank, world_size=3) == ("gloo", 2 - rank, 3)
for name in (None, "mpitrain"):
    with pytest.raises(ValueError, match="rank=0, world_size=3 .* on MPI rank 1 of 3"):
        joined(name, rank=0, world_size=3)
for name in ("mpi", "mpitrain"):
    with pytest.raises(ValueError, match="world_size=4 .* of 3"):
        joined(name, rank=rank, world_size=4)
assert joined("mpi", rank=0, world_size=0) == ("mpi", rank, 3)
os.environ["MASTER_PORT"] = "0"
assert joined(rank=0, world_size=1) == ("gloo", 0, 1)
assert joined() == ("mpitrain", rank, 3)

torch._C._get_accelerator = lambda: torch.device("cuda")  # as in a CUDA build without a GPU
assert joined() == ("mpitrain", rank, 3)
"""


@pytest.fixture(scope="module")
def three_ranks(shell, tmp_path_factory):
    """Return a function that gives the output of rank 0 in one of two programs."""
    folder = tmp_path_factory.mktemp("choice")
    programs = {"ports": (PROGRAMS / "ports.py").read_text(), "ranks": HEAD + REQUESTED_RANKS}
    launch = in_turn(3, programs, folder, shell)
    return lambda name: launch.check(name) and (folder / name / "output.0").read_text()


def test_the_store_has_no_port_until_it_is_used_and_then_one_address(three_ranks):
    assert "the store listens on 127.0.0.1" in three_ranks("ports")


def test_a_requested_rank_is_kept_or_refused(three_ranks):
    assert three_ranks("ranks") == ""


def test_gloo_needs_no_address_under_mpiexec_and_an_exception_ends_the_job(run):
    ended = run(
        [Path(sys.executable).with_name("mpiexec"), "-n", "2", *PYTHON],
        HEAD
        + """
assert "MASTER_ADDR" not in os.environ
result = joined("gloo")
from mpi4py import MPI
assert result == ("gloo", MPI.COMM_WORLD.rank, 2)
MPI.COMM_WORLD.Barrier()
assert result[1] != 1, f"{result[2]:g} ranks have joined"
__import__("threading").Event().wait()
""",
        1,
        OMPI_ALLOW_RUN_AS_ROOT="1",
        OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1",
        PRTE_MCA_rmaps_default_mapping_policy=":oversubscribe",
    )
    assert "2 ranks have joined" in ended.stderr


def test_gloo_does_not_rely_on_a_guessed_address(run):
    run(
        [*LAUNCH, "2"],
        HEAD
        + """
from mpitrain.runtime import launch
del os.environ["MASTER_ADDR"]
os.environ.update(MPI_LOCALRANKID="0", MPI_LOCALNRANKS="1", OMPI_COMM_WORLD_LOCAL_RANK="0",
                  OMPI_COMM_WORLD_LOCAL_SIZE="1", LSB_HOSTS="localhost", MASTER_PORT="unusable")
launch.export(launch.identity())  # as on two nodes
assert joined("gloo") == ("gloo", int(os.environ["RANK"]), 2)
""",
    )


@pytest.mark.parametrize(
    "first, value, registered",
    [("mpitrain.utils.torch_compat", "", True), ("torch", "perhaps", False)],
)
def test_import_torch_never_fails(run, first, value, registered):
    ended = run(
        PYTHON,
        f"import {first}, torch\nprint(torch.distributed.is_backend_available('mpitrain'))",
        MPITRAIN_BACKEND=value,
    )
    assert ended.stdout.strip() == str(registered)
    assert ("MPITRAIN_BACKEND='perhaps'" in ended.stderr) != registered


@pytest.mark.rare
@pytest.mark.parametrize(
    "first, last",
    [
        ("", "mt.shutdown()"),
        ("", "mt.shutdown(); rank or MPI.Finalize()"),
        ("import mpi4py.MPI", ""),
    ],
)
def test_the_store_is_first_used_after_rank_0_has_ended_its_program(run, first, last):
    text = f"""{first}
import datetime, torch, torch.distributed as dist, mpitrain as mt
comm = mt.init()
from mpi4py import MPI
rank, nodes, comm.node_count = comm.rank, comm.node_count, 2
dist.init_process_group(timeout=datetime.timedelta(seconds=30))
comm.node_count = nodes
{last}
if rank:
    x = torch.ones(1)
    dist.all_reduce(x, group=dist.new_group([1, 2], backend="gloo"))
    print("sum", x.item())
"""
    assert run([*LAUNCH, "3"], text).stdout.count("sum 2.0") == 2
