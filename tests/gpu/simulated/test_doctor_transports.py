"""The trial of the transports on the simulated driver, in `doctor --mpi` and in a preflight."""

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

if {"mpitrain.start", "mpitrain.cli.transports.trial"} <= set(sys.orig_argv):
    if sys.orig_argv[-1] != "launch":
        from stand_in import kernels

        kernels.everywhere()
"""


JOB = """
import torch
import mpitrain as mt

comm = mt.init()
total = comm.all_reduce(torch.ones(1, device=comm.device)).item()
print(comm.device_backend, comm.caller.aware, total)
"""
MPITRAIN = [sys.executable, "-m", "mpitrain"]


def with_kernels(folder, **variables):
    (folder / "sitecustomize.py").write_text(STARTUP.read_text() + SITECUSTOMIZE)
    return os.environ | {"PYTHONPATH": f"{folder}:{os.environ['PYTHONPATH']}", **variables}


def test_a_job_on_two_nodes_takes_the_transport_that_its_preflight_has_verified(tmp_path):
    """The simulated times mean nothing, so this choice is made to prefer the last that passes."""
    env = with_kernels(tmp_path, STAND_IN_OPEN="1", MPIR_CVAR_NOLOCAL="1")
    env |= {"MPITRAIN_DEVICE_BACKEND": "mpi", "PYTORCH_ALLOC_CONF": "max_split_size_mb:64"}
    env.pop("MPITRAIN_TABLE", None)
    (tmp_path / "job.py").write_text(JOB)
    script = "import sys; from mpitrain import cli; from mpitrain.cli.transports import selection; "
    script += "selection.fastest = lambda passed: passed[-1]; sys.exit(cli.main(sys.argv[1:]))"
    preflight = [sys.executable, "-c", script, "preflight", "--transports", tmp_path, "-n", "2"]
    job = [*MPITRAIN, "launch", "-n", "2", "--run-dir", tmp_path, "-m", "stand_in.kernels"]

    tried, ran = (
        subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
        for command in (preflight, [*job, tmp_path / "job.py"])
    )

    assert tried.stdout.count(": exact; ") == 3, tried.stdout + tried.stderr
    assert "cuda ipc: not tried: the job has several nodes" in tried.stdout
    assert ran.stdout.count("mpi True 2.0") == 2 and "mpitrain:" not in ran.stderr, ran.stderr


def test_the_doctor_times_the_transports_that_work_and_names_the_one_that_crashes(tmp_path):
    """This MPI crashes on device pointers. The variable must not affect the trials over MPI."""
    env = with_kernels(tmp_path, MPITRAIN_DEVICE_BACKEND="nccl", STAND_IN_EXCLUSIVE="1")
    env.pop("STAND_IN_OPEN", None)
    launch = [*MPITRAIN, "launch", "-n", "2", "--no-tag-output"]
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
    assert report["findings"][-1]["found"].startswith("use ")
    assert not list((tmp_path / "runs").iterdir())
