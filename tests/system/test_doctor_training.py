"""`doctor --train` names planted faults. tests/slurm and tests/gpu/simulated have sound jobs."""

import json
import re
from pathlib import Path

import pytest
from launched import mpitrain

from mpitrain.cli.doctor.training import CHECKS

PROGRAM = Path(__file__).parent / "programs" / "doctor_training.py"
LAUNCH = "launch", "-n", 2, "--no-tag-output", PROGRAM
pytestmark = pytest.mark.long


def test_each_fault_is_named_and_the_other_checks_still_run(environ, tmp_path):
    environ["MASTER_ADDR"] = "127.0.0.9"
    done = mpitrain(*LAUNCH, "faults", "--json", "--directory", tmp_path, environ=environ, code=1)

    findings = json.loads(done.stdout)["findings"]
    assert tuple(x["check"] for x in findings if x["check"] in CHECKS) == CHECKS
    lines = {x["check"]: f"{x['verdict']} {x['found']}" for x in findings}
    (folder,) = tmp_path.iterdir()
    expected = {
        "own loop, dense": "FAIL wrong gradients: second.bias is",
        "own loop, int8": "FAIL wrong resume",
        "own loop, local steps": "PASS",
        "own loop, lean_diloco": "PASS",
        "own loop, one_bit_diloco": "PASS",
        "ddp, dense": "PASS",
        "ddp, int8": "FAIL the gradients were not compressed",
        "ddp, local steps": "FAIL wrong gradients",
        "ddp, lean_diloco": "FAIL wrong rounds",
        "ddp, one_bit_diloco": "FAIL wrong rounds",
        "fsdp2, dense": "FAIL hangs: no result after 120 s",
        "fsdp2, int8": "SKIP 'fsdp2, dense' has failed",
        "transformers, int8": "SKIP transformers is not installed",
        "step time": "PASS DDP over gloo",
        "training": f"FAIL the logs and stacks are in {folder}",
    }
    assert {check: lines[check][: len(start)] for check, start in expected.items()} == expected
    assert re.search(r"with lean_diloco \d+\.\d\d x that", lines["step time"])
    assert any("in hang" in path.read_text() for path in folder.glob("*/stack.1"))


def test_a_node_without_gpus_is_named_and_nothing_is_tried(environ, tmp_path):
    done = mpitrain(*LAUNCH, "lost_gpus", "--mpi", "--directory", tmp_path, environ=environ, code=1)

    assert re.search(r"FAIL +gpus .*node1", done.stdout)
    assert "no transport was tried: not all ranks have a GPU" in done.stdout
    assert tuple(re.findall(r"SKIP +(.*?) +'gpus' has failed", done.stdout)) == CHECKS


def test_outside_ranks_it_starts_them(environ):
    done = mpitrain("doctor", "--train", "-n", 1, "--directory", "/proc", environ=environ, code=1)

    assert re.search(r"PASS +world +1 rank on", done.stdout)
    assert "FAIL  directory" in done.stdout and "\nfailed: directory" in done.stdout
    assert done.stdout.count("'directory' has failed") == len(CHECKS)
    checks = len(re.findall("^(PASS|WARN|FAIL|SKIP) ", done.stdout, re.MULTILINE))
    assert done.stdout.split("\n\n")[-1].startswith(f"{checks} checks: ")
