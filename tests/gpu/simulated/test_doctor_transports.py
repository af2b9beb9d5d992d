"""`mpitrain doctor --mpi` on the simulated driver, whose MPI crashes on device pointers."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

STARTUP = Path(__file__).parents[2] / "support" / "startup" / "sitecustomize.py"
# Only the trials' ranks need kernels; importing torch would slow the launchers down.
SITECUSTOMIZE = """
import sys

if {"mpitrain.start", "mpitrain.cli.doctor.transport_trial"} <= set(sys.orig_argv):
    if sys.orig_argv[-1] != "launch":
        from stand_in import kernels

        kernels.everywhere()
"""


def test_the_doctor_times_the_transports_that_work_and_names_the_one_that_crashes(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(STARTUP.read_text() + SITECUSTOMIZE)
    env = os.environ | {
        "PYTHONPATH": f"{tmp_path}:{os.environ['PYTHONPATH']}",
        "MPITRAIN_DEVICE_BACKEND": "nccl",  # must not affect the MPI trials
        "STAND_IN_EXCLUSIVE": "1",
    }
    env.pop("STAND_IN_OPEN", None)
    launch = [sys.executable, "-m", "mpitrain", "launch", "-n", "2", "--no-tag-output"]
    doctor = ["-m", "mpitrain", "doctor", "--mpi", "--json", "--directory", tmp_path / "runs"]

    done = subprocess.run([*launch, *doctor], env=env, capture_output=True, text=True, timeout=300)

    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    results = {result["transport"]: result for result in report["device_transports"]}
    assert "SIGSEGV" in results.pop("cuda-aware mpi")["cause"]
    assert set(results) == {"nccl", "host staging", "stream waits", "cuda ipc"}
    for result in results.values():
        assert result["status"] == "passed", result["cause"]
        assert (result["ranks"], result["gpus"], result["hosts"]) == (2, 2, [socket.gethostname()])
        assert 0 < result["quartiles"][0] <= result["quartiles"][2]
    assert report["findings"][-1]["remedy"].startswith("export MPITRAIN_DEVICE_BACKEND=")
    assert not list((tmp_path / "runs").iterdir())
