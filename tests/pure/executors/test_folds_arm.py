"""The kernels on 64-bit Arm: cross-compiled, run by an emulator, the same bits as numpy's.

gcc turns the plain build into NEON there, which every such processor has: it needs no variant.
"""

import os
import re
import shutil
import struct
import subprocess
from pathlib import Path

import numpy as np
import pytest

from mpitrain.executors.runners.dtypes import DTYPES, OPS
from mpitrain.executors.runners.folds import fold
from tests.pure.executors.test_folds import BUILT, PAIRS, bits, samples

COMPILER, DISASSEMBLER = "aarch64-linux-gnu-gcc", "aarch64-linux-gnu-objdump"
EMULATOR = "qemu-aarch64-static"
FLAGS = [
    "-std=c11",
    "-D_GNU_SOURCE",
    "-O3",
    "-ffp-contract=off",
    "-fno-math-errno",
    "-static",
    "-DMT_VARIANT=plain",
]
NATIVE = BUILT.parents[2] / "native"
pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """The path of fold_filter for Arm."""
    missing = [tool for tool in (COMPILER, EMULATOR) if not shutil.which(tool)]
    if missing and not os.environ.get("CI"):
        pytest.skip(f"{', '.join(missing)} not installed: the Arm build was not tried")
    assert not missing
    path = tmp_path_factory.mktemp("arm") / "fold_filter"
    sources = [Path(__file__).with_name("fold_filter.c"), NATIVE / "folds.c", NATIVE / "choose.c"]
    subprocess.run([COMPILER, *FLAGS, f"-I{NATIVE}", *sources, "-o", path], check=True, timeout=120)
    return path


@pytest.fixture(scope="module")
def code(program):
    """What the compiler has made of it."""
    return subprocess.run(
        [DISASSEMBLER, "-d", program], capture_output=True, text=True, check=True, timeout=60
    ).stdout


@pytest.mark.parametrize(
    "instruction",
    [
        r"fadd\s+v\d+\.4s",
        r"fadd\s+v\d+\.2d",
        r"fcvtl\s+v\d+\.4s",
        r"fcvtn\s+v\d+\.4h",
        r"add\s+v\d+\.16b",
    ],
)
def test_the_arm_build_folds_in_vectors(code, instruction):
    assert re.search(instruction, code)


def test_the_arm_build_sums_checkpoints_by_instruction_and_right(program):
    """bulk_edges.c compares every way with a CRC made bit by bit."""
    path = program.with_name("bulk_edges")
    sources = [Path(__file__).parents[1] / "checkpoint" / "bulk_edges.c", NATIVE / "bulk.c"]
    subprocess.run([COMPILER, *FLAGS, "-pthread", *sources, "-o", path], check=True, timeout=120)
    log = path.with_suffix(".log")
    translated = ["-d", "in_asm", "-D", log]  # lists the functions that have run
    done = subprocess.run([EMULATOR, *translated, path], capture_output=True, timeout=200)
    assert done.returncode == 0, done.stdout
    assert "IN: by_instruction" in log.read_text()


def test_the_arm_build_leaves_numpys_bits(program):
    cases = [
        (op, DTYPES[name], count, n)
        for op, name in PAIRS
        for count in (1, 7, 300, 5000)
        for n in (1, 3)
    ]
    records, wanted = [], []
    for seed, (op, dtype, count, n) in enumerate(cases):
        parts = [samples(dtype, count, seed * 10 + i) for i in range(n + 1)]
        records.append(struct.pack("5qd", OPS[op], dtype.code, dtype.itemsize, n, count, 3.0))
        records += [part.tobytes() for part in parts]
        divides = op == "mean" and dtype.kind != "half"
        fold(op, dtype, parts[0], parts[1:], 3 if divides else None)
        wanted.append(parts[0])
    got = subprocess.run(
        [EMULATOR, program], input=b"".join(records), capture_output=True, check=True, timeout=200
    ).stdout
    for (op, dtype, count, n), want in zip(cases, wanted, strict=True):
        part, got = got[: want.nbytes], got[want.nbytes :]
        assert np.array_equal(bits(dtype, np.frombuffer(part, dtype.storage)), bits(dtype, want)), (
            op,
            dtype.name,
            count,
            n,
        )
    assert got == b""
