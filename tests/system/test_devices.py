"""Which GPU a rank takes, told by torch's calls: there need be none."""

import re

import pytest
import torch
from launched import PROGRAMS, mpitrain

from mpitrain.cli.doctor import pointers


@pytest.mark.long
@pytest.mark.parametrize("gpus, ranks", [(2, 3), pytest.param(4, 2, marks=pytest.mark.rare)])
def test_each_rank_takes_its_gpu_before_mpi_begins(environ, gpus, ranks):
    ended = mpitrain(
        "launch", "-n", ranks, "--no-tag-output", PROGRAMS / "gpu.py", gpus, environ=environ, code=0
    )
    assert sorted(line for line in ended.stdout.splitlines() if line.startswith("rank")) == [
        f"rank {rank} cuda:{rank % gpus} before MPI" for rank in range(ranks)
    ]


@pytest.mark.long
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU: the trial has an answer")
def test_the_trial_of_device_pointers_starts_and_tells_what_a_rank_died_of(environ, monkeypatch):
    """Whatever else is missing here: no rank gets to a device, and both were started."""
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    fine, said = pointers.answer(pointers.command())
    assert not fine
    assert re.search(r"crashes: exit code 1: mpitrain launch: rank \d of 2 on \S+ failed: ", said)
