"""Staging by real ranks: a slow node causes no timeout, and torchrun needs no MPI."""

import sys

import h5py
import numpy
import pytest
from launched import execute, mpitrain

pytestmark = pytest.mark.rare

SLOW_NODE = """
import sys, time
import mpitrain as mt
from mpitrain.data import staging

comm = mt.init()
comm.barrier()
comm.engine.timeout = 3  # only now, so that a slow start does not count
if comm.rank:  # ranks 1 and 2 stand for a node on which the copy takes three timeouts
    update, staging.BLOCK_NBYTES = staging.Progress.update, 1000
    staging.Progress.update = lambda *arguments: (update(*arguments), time.sleep(0.5))
stage = f"{sys.argv[1]}/node{min(comm.rank, 1)}"
dataset = mt.HDF5Dataset(f"{sys.argv[1]}/data.h5", "x", comm=comm, stage=stage)
assert dataset[-1] == 1999
"""
WITHOUT_MPI = """
import sys
import mpitrain as mt

dataset = mt.HDF5Dataset(f"{sys.argv[1]}/data.h5", "x", stage=f"{sys.argv[1]}/node0")
assert dataset[-1] == 1999 and "mpi4py.MPI" not in sys.modules
"""


def prepare(folder, program):
    with h5py.File(folder / "data.h5", "w") as file:
        file["x"] = numpy.arange(2000)
    (folder / "program.py").write_text(program)
    return folder / "program.py", folder


def test_ranks_wait_for_a_copy_that_takes_longer_than_the_timeout(environ, tmp_path):
    ended = mpitrain("launch", "-n", 3, *prepare(tmp_path, SLOW_NODE), environ=environ, code=0)
    assert ended.stderr.count("100%|") == 1 and "Warning" not in ended.stderr
    assert len(list(tmp_path.glob("node?/*/*/*"))) == 2


def test_ranks_of_torchrun_share_one_copy(environ, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=3"]
    ended = execute(*torchrun, *prepare(tmp_path, WITHOUT_MPI), environ=environ)
    assert ended.returncode == 0 and ended.stderr.count("100%|") <= 1, ended.stderr
    assert len(list(tmp_path.glob("node0/*/*/*"))) == 1
