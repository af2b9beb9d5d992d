"""A job that holds GPUs does not train on CPUs, unless that is meant."""

import pytest
import torch

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.runtime import granted_gpus

SLURM = {"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "4"}
OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12020). Please update it."


@pytest.fixture
def job(monkeypatch):
    """Return a function that sets a job's variables. Its torch sees no GPU."""
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def enter(variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return enter


@pytest.mark.parametrize(
    "variables",
    [
        SLURM,
        {"PBS_JOBID": "7.server", "CUDA_VISIBLE_DEVICES": "GPU-1234"},
        {"LSB_JOBID": "7", "CUDA_VISIBLE_DEVICES": "0,1"},
    ],
)
def test_a_torch_for_cpus_is_named(job, monkeypatch, variables):
    job(variables)
    monkeypatch.setattr(torch.version, "cuda", None)
    with pytest.raises(UsageError, match=r"is built for CPUs; install .*MPITRAIN_ALLOW_CPU=1"):
        granted_gpus.check()


def test_an_old_driver_is_named(job, monkeypatch):
    def init():
        raise RuntimeError(OLD_DRIVER)

    job(SLURM)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "init", init)
    with pytest.raises(UsageError, match=r"built for CUDA 13\.0, .*too old \(found version 12020"):
        granted_gpus.check()


@pytest.mark.parametrize(
    "variables",
    [
        SLURM | {"MPITRAIN_ALLOW_CPU": "1"},
        SLURM | {"CUDA_VISIBLE_DEVICES": ""},
        {"SLURM_JOB_ID": "7", "CUDA_VISIBLE_DEVICES": "0"},
        {"PBS_JOBID": "7.server"},
        {"CUDA_VISIBLE_DEVICES": "0"},
    ],
)
def test_cpus_are_right_without_granted_gpus_or_if_they_are_meant(job, variables):
    job(variables)
    assert granted_gpus.check(torch.device("cpu")) is None


def test_a_gpu_that_torch_sees_must_also_open(job, monkeypatch):
    job(SLURM)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    granted_gpus.check()
    granted_gpus.check(torch.device("cuda", 0))
    with pytest.raises(UsageError, match="cannot open its GPU"):
        granted_gpus.check(torch.device("cpu"))


def test_a_run_in_one_process_is_stopped_too(job, tmp_path):
    job(SLURM)
    model = torch.nn.Linear(1, 1)
    with pytest.raises(UsageError, match="would train on CPUs"):
        mt.Run(tmp_path, model=model, optimizer=torch.optim.SGD(model.parameters()))
