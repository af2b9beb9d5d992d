"""Folds for devices: torch's and, run on the CPU, the kernels' arithmetic against numpy's bits.

Where there is an nvcc the kernels must compile, load without a driver, and fail without a GPU. That
they are right on a GPU is not shown here: see tests/gpu/cuda.
"""

import ctypes
import runpy
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
import torch

from mpitrain.executors.devices import device_folds
from mpitrain.executors.runners.dtypes import DTYPES, OPS
from mpitrain.executors.runners.folds import fold, scale
from tests.pure.executors.test_folds import PAIRS, bits, samples

BUILD = runpy.run_path(str(Path(__file__).parents[3] / "native" / "build.py"))
COUNT, PER = 1003, 16
needs_nvcc = pytest.mark.skipif(BUILD["nvcc"]() is None, reason="there is no nvcc on this machine")


@pytest.fixture(scope="module")
def library():
    """The kernels' library, compiled if it is older than its source: an error fails the tests."""
    built, reason = device_folds.load(BUILD["build_cuda"]())
    assert built is not None, reason
    return built


def a_fold(op, name, sources=3):
    """Return (dtype, the arrays to fold, numpy's result, the divisor)."""
    dtype = DTYPES[name]
    arrays = [samples(dtype, COUNT, seed) for seed in range(sources + 1)]
    divisor = 3 if op == "mean" and dtype.kind != "half" else None
    expected = arrays[0].copy()
    fold(op, dtype, expected, arrays[1:], divisor)
    return dtype, arrays, expected, divisor


def as_tensor(dtype, array):
    made = torch.from_numpy(array.copy())
    return made.view(torch.bfloat16) if dtype.name == "bfloat16" else made


def as_array(dtype, tensor):
    return (tensor.view(torch.uint16) if dtype.name == "bfloat16" else tensor).numpy()


@pytest.mark.parametrize("op, name", PAIRS)
def test_torchs_fold_has_the_bits_of_numpys(op, name):
    dtype, arrays, expected, divisor = a_fold(op, name)
    target, *sources = [as_tensor(dtype, array) for array in arrays]
    device_folds.fold(op, dtype, target, sources, divisor)
    np.testing.assert_array_equal(bits(dtype, as_array(dtype, target)), bits(dtype, expected))


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_torchs_scale_has_the_bits_of_numpys(name):
    dtype = DTYPES[name]
    array = samples(dtype, COUNT, 1)
    target = as_tensor(dtype, array)
    device_folds.scale(dtype, target, 3)
    scale(dtype, array, 3)
    np.testing.assert_array_equal(bits(dtype, as_array(dtype, target)), bits(dtype, array))


@pytest.mark.few(7)
@needs_nvcc
@pytest.mark.parametrize("op, name", PAIRS)
@pytest.mark.parametrize("shift", [0, 1], ids=["aligned", "not aligned"])
@pytest.mark.parametrize("sources", [0, 1, 3])
def test_the_kernels_arithmetic_has_the_bits_of_numpys(library, op, name, shift, sources):
    dtype, arrays, expected, divisor = a_fold(op, name, sources)
    placed = [place(array, shift) for array in arrays]
    code = OPS["sum" if op == "mean" and divisor is None else op]
    froms = (ctypes.c_void_p * sources)(*(array.ctypes.data for array in placed[1:]))
    assert (
        library.mt_cuda_fold(
            code, dtype.code, placed[0].ctypes.data, froms, sources, COUNT, divisor or 1.0, None, 1
        )
        == 0
    )
    np.testing.assert_array_equal(bits(dtype, placed[0]), bits(dtype, expected))


def place(array, shift):
    """Return a copy that begins `shift` elements after a boundary of 16 bytes."""
    memory = np.zeros(array.nbytes + PER * (2 + array.itemsize), np.uint8)
    begin = -memory.ctypes.data % PER + shift * array.itemsize
    made = memory[begin : begin + array.nbytes].view(array.dtype)
    made[...] = array
    return made


@needs_nvcc
@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_the_kernels_scaling_has_the_bits_of_numpys(library, name):
    dtype = DTYPES[name]
    array = samples(dtype, COUNT, 1)
    target = array.copy()
    assert library.mt_cuda_scale(dtype.code, target.ctypes.data, COUNT, 3.0, None, 1) == 0
    scale(dtype, array, 3)
    np.testing.assert_array_equal(bits(dtype, target), bits(dtype, array))


@needs_nvcc
def test_what_no_kernel_does_is_an_error(library):
    complex_max = library.mt_cuda_fold(
        OPS["max"], DTYPES["complex64"].code, None, None, 0, 1, 1.0, None, 1
    )
    integer_mean = library.mt_cuda_fold(
        OPS["mean"], DTYPES["int8"].code, None, None, 0, 1, 1.0, None, 1
    )
    assert complex_max and library.mt_cuda_error(complex_max) == b"invalid argument"
    assert integer_mean


@needs_nvcc
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU on this machine")
def test_without_a_driver_the_library_loads_and_its_kernels_say_so(library):
    code = library.mt_cuda_fold(OPS["sum"], DTYPES["float32"].code, 16, None, 0, 4, 1.0, None, 0)
    assert code != 0 and b"driver" in library.mt_cuda_error(code)


@needs_nvcc
def test_the_library_exports_its_names_and_needs_no_cuda_at_load(library):
    tool = shutil.which("readelf")
    assert tool, "readelf is missing: apt-get install binutils"
    path = str(BUILD["CUDA_OUTPUT"])
    symbols, needed = (
        subprocess.run([tool, *option, path], capture_output=True, text=True, check=True).stdout
        for option in (["--dyn-syms"], ["-d"])
    )
    exported = {
        line.split()[-1]
        for line in symbols.splitlines()
        if " FUNC " in line and " UND " not in line and " GLOBAL " in line
    }
    assert {name for name in exported if name.startswith("mt_")} == {
        "mt_cuda_abi",
        "mt_cuda_error",
        "mt_cuda_fold",
        "mt_cuda_scale",
        "mt_cuda_pack",
    }
    assert "libcuda" not in needed and "libcudart" not in needed


@needs_nvcc
def test_a_source_that_does_not_compile_is_an_error_and_leaves_no_library(tmp_path, monkeypatch):
    broken = tmp_path / "nvcc"
    broken.write_text("#!/bin/sh\necho 'folds.cu(1): error: expected a declaration' >&2\nexit 2\n")
    broken.chmod(0o755)
    monkeypatch.setenv("NVCC", str(broken))
    with pytest.raises(BUILD["BuildError"], match="expected a declaration"):
        BUILD["build_cuda"](tmp_path / "made.so")
    assert not (tmp_path / "made.so").exists()


def test_an_nvcc_that_is_named_and_missing_is_an_error_with_a_remedy(tmp_path, monkeypatch):
    monkeypatch.setenv("NVCC", "no-such-nvcc -ccbin g++")
    with pytest.raises(BUILD["BuildError"], match="NVCC='no-such-nvcc -ccbin g.*give the path"):
        BUILD["build_cuda"](tmp_path / "made.so")


def test_nvcc_none_skips_the_kernels(tmp_path, monkeypatch):
    (tmp_path / "nvcc").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("NVCC", "none")
    assert BUILD["build_cuda"](tmp_path / "made.so") is None


def test_nvcc_may_be_given_with_options(monkeypatch):
    monkeypatch.setenv("NVCC", "sh -ccbin g++")
    assert BUILD["nvcc"]() == ["sh", "-ccbin", "g++"]


def test_without_nvcc_nothing_is_built_and_torch_folds(tmp_path, monkeypatch):
    monkeypatch.delenv("NVCC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_HOME", str(tmp_path))
    assert BUILD["build_cuda"](tmp_path / "made.so") is None
    library, reason = device_folds.load(tmp_path / "made.so")
    assert library is None and reason == "made.so is not built: there was no nvcc"
