"""`mpitrain doctor --train` on simulated GPUs, whose two ranks pose as two nodes."""

import json
import os
import subprocess
import sys
from pathlib import Path

from mpitrain.cli.doctor.training import CHECKS

TESTS = Path(__file__).parents[2]


def test_every_loop_and_method_matches_plain_torch(tmp_path):
    env = os.environ | {
        "PYTHONPATH": f"{TESTS / 'support' / 'startup'}:{os.environ['PYTHONPATH']}",
        "MPITRAIN_DEVICE_BACKEND": "nccl",
        "STAND_IN_EXCLUSIVE": "1",
    }
    command = [sys.executable, "-m", "mpitrain", "launch", "-n", "2", "--timeout", "560"]
    command += ["--no-tag-output", TESTS / "system" / "programs" / "doctor_training.py"]
    command += ["two_gpu_nodes", "--json", "--directory", tmp_path, "--check-timeout", "300"]

    done = subprocess.run(command, env=env, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    findings = {x["check"]: x for x in json.loads(done.stdout)["findings"]}
    skipped = {x.partition(",")[0] for x in CHECKS if findings[x]["verdict"] != "PASS"}
    assert skipped == {"triton", "lightning", "transformers"}  # torch_cases.py has the adapters
    assert findings["nested launch"]["verdict"] == "SKIP"
    assert "on 2 node" in findings["init"]["found"]
    assert "over nccl" in findings["process group"]["found"]
    assert findings["step time"]["found"].startswith("DDP over NCCL")
    assert not list(tmp_path.iterdir())
