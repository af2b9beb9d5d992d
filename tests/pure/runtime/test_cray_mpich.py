"""Cray MPICH without GTL, its library for GPUs. Mock libraries stand in for both."""

import os
import subprocess
import sys

import pytest

from mpitrain.utils import mpi_library

MPI, GTL = "libmpi_amd.so.12", "libmpi_gtl_hsa.so.0"
MOCK = r"""
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int MPI_Get_library_version(char *text, int *length) {
    *length = strlen(strcpy(text, getenv("VERSION")));
    return 0;
}
int MPI_Init_thread(void) {
    dprintf(1, "%s", getenv("MPICH_GPU_SUPPORT_ENABLED"));
    _exit(0);
}
"""
PROGRAM = """
import ctypes, sys
from mpitrain.runtime import launch

def load_with_mpi4py(event, arguments):
    if event == "import" and arguments[0] == "mpi4py.MPI":
        for path in sys.argv[1:]:
            ctypes.CDLL(path, ctypes.RTLD_GLOBAL)

sys.addaudithook(load_with_mpi4py)
launch.load_mpi()
"""
CRAY = "MPI VERSION    : CRAY MPICH version 8.1.28.2 (ANL base 3.4a2)"


@pytest.fixture(scope="module")
def mocks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cray")
    for name, source in {MPI: MOCK, GTL: "int gtl;"}.items():
        command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", folder / name]
        subprocess.run(command, input=source, text=True, check=True)
    return folder


@pytest.mark.parametrize(
    ("version", "earlier", "with_mpi4py", "expected"),
    [
        (CRAY, [], [MPI], "0"),
        (CRAY, [MPI], [GTL], "0"),  # a torch that is linked with MPI
        (CRAY, [], [MPI, GTL], "1"),
        (CRAY, [GTL, MPI], [], "1"),
        ("MPICH Version: 5.0.2", [], [MPI], "1"),
    ],
    ids=["missing", "late", "linked", "preloaded", "not_cray"],
)
def test_gpu_support_is_turned_off_only_where_mpi_init_would_abort(
    mocks, version, earlier, with_mpi4py, expected
):
    preload = ":".join(str(mocks / name) for name in earlier)
    variables = {"MPICH_GPU_SUPPORT_ENABLED": "1", "VERSION": version, "LD_PRELOAD": preload}
    command = [sys.executable, "-c", PROGRAM, *(mocks / name for name in with_mpi4py)]
    ended = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=60
    )
    assert ended.stdout == expected, ended
    assert ("without its GPU library" in ended.stderr) == (expected == "0")


def test_an_mpi_library_may_have_any_suffix_but_that_of_a_companion(monkeypatch):
    libraries = [MPI, "libmpi_gnu_123.so.12.0.0", "libmpi.so.40", "libmpich.so", "libmpi_abi.so.0"]
    others = [GTL, "libmpi_cxx.so.40", "libmpi_ibm_mpifh.so", "libmpifort_amd.so", "libmpitrain.so"]
    maps = "".join(f"0-1 r-xp 0 0:0 1  /a b/{name}\n" for name in others + libraries)
    monkeypatch.setattr(mpi_library, "_read_maps", lambda: maps)
    assert mpi_library.loaded_paths() == [f"/a b/{name}" for name in libraries]
