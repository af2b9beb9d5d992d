"""Which collectives reach UCC, with conda-forge's Open MPI. docs/rdma.md states the result."""

import os
import re
import sys
from pathlib import Path

import pytest
from launched import execute
from plans import ROOT

pytestmark = pytest.mark.rare
PREFIX = ROOT / "build" / "ucc"
EXPECTED = {
    **dict.fromkeys(["sum of float32", "sum of float64", "sum of int32", "mean"], {"Allreduce"}),
    "gradients with library": {"Allreduce"},
    "uneven reduce_scatter": {"Allreduce"},
    "all_gather": {"Allgather"},
    "all_gather_v": {"Alltoallv"},
    "broadcast": {"Bcast"},
    **dict.fromkeys(["sum of bfloat16", "sum of float16", "max", "min", "reduce_scatter"], set()),
    **dict.fromkeys(["auto", "ring", "gradients with auto"], set()),
}


def test_the_calls_that_the_manual_names_reach_ucc_and_all_are_right():
    if not (PREFIX / "bin" / "ucc_info").exists():
        packages = "--override-channels", "--channel=conda-forge", "openmpi=5.0", "ucc=1.8"
        execute("micromamba", "create", "-y", "-p", PREFIX, *packages, code=0, timeout=500)
    environ = os.environ | {
        "MPI4PY_LIBMPI": str(PREFIX / "lib" / "libmpi.so.40"),
        "OMPI_MCA_coll_ucc_enable": "1",
        "OMPI_MCA_coll_ucc_priority": "100",
        "OMPI_MCA_btl": "self,sm",
        "UCC_COLL_TRACE": "info",  # rank 0 prints a line for each call that UCC takes
        "MPITRAIN_TABLE": "none",
    }
    mpiexec = PREFIX / "bin" / "mpiexec", "--allow-run-as-root", "--oversubscribe", "-n", 3
    program = "-m", "mpitrain.start", Path(__file__).with_name("calls.py")

    ended = execute(*mpiexec, sys.executable, *program, environ=environ, code=0)

    cases = re.findall(r"(?ms)^case ([^\n]*)(.*?)(?=^case |\Z)", ended.stdout)
    found = {name: set(re.findall(r"coll_init: (\w+)", trace)) for name, trace in cases}
    del found["other"]
    assert found == EXPECTED, ended.stdout
