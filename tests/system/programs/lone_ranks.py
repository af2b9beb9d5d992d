"""Checks of the default `comm` for two ranks of torchrun. zero_alone.py runs them."""

import os
import random
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

import mpitrain as mt
import mpitrain.horovod as hvd
from mpitrain.errors import UsageError
from mpitrain.utils import refusals

RANK = int(os.environ["RANK"])


def check_without_group():
    for call in mt.init, hvd.init, mt.should_stop, lambda: mt.Sampler(8, 2):
        with pytest.raises(UsageError, match="2 processes were started.*separate_processes"):
            call()
    assert mt.Sampler(8, 2, comm="self").size == 1
    child = "from mpitrain.runtime import launch; assert launch.count_torch_processes() == 1"
    subprocess.run(["sh", "-c", '"$0" -c "$1"; exit $?', sys.executable, child], check=True)


def resume(name, seed, savers=(0,), comm=None, **parts):
    """Save, start again and load. Return torch's and Python's draws after the save and the load."""
    model = torch.nn.Linear(2, 2)
    parts = {"model": model, "optimizer": torch.optim.SGD(model.parameters()), **parts}
    torch.manual_seed(seed)
    torch.rand(3)
    if RANK in savers:
        mt.Checkpoints(name).save(1, **parts)
    expected = torch.rand(1).item(), random.random()
    dist.barrier()
    torch.manual_seed(seed)
    assert mt.Checkpoints(name, comm=comm).load(**parts) == 1
    return expected, (torch.rand(1).item(), random.random())


def gather(value):
    values = [None, None]
    dist.all_gather_object(values, value)
    return values


def count_refusals(*arguments, **options):
    try:
        resume(*arguments, **options)
    except UsageError as error:
        assert "inexact_resume" in str(error)
        return sum(gather(1))
    return sum(gather(0))


def check_with_group():
    samples = gather([int(index) for batch in mt.Sampler(8, 2) for index in batch])
    assert sorted(samples[0] + samples[1]) == list(range(8))

    expected, drawn = resume("equal seeds", 0, data=mt.Sampler(8, 2))
    assert drawn[0] == expected[0] and len(set(gather(drawn[1]))) == 2  # Python's is unseeded
    expected, drawn = resume(f"own directory {RANK}", RANK, savers=(0, 1), state={"meter": {}})
    assert drawn == expected

    assert count_refusals("own seeds", RANK) == 1
    assert count_refusals("all save", RANK, savers=(0, 1)) == 1
    assert count_refusals("own state", 0, state={"meter": {"sum": RANK}}) == 1
    assert mt.Checkpoints("own seeds").load(torch.nn.Linear(2, 2)) == 1
    assert len(set(gather(resume("remedy", RANK, comm=dist.group.WORLD)[1][0]))) == 2
    mt.allow("inexact_resume")
    assert len(set(gather(resume("allowed", RANK)[1][0]))) == 2
    refusals._allowed.clear()
