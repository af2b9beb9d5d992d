"""Activation checkpointing and torch.compile may be switched between runs.

Commit ee8f207 wrote released/wrappers-ee8f207 with `train(folder, "ca", "diloco", 3)`, and the run
in released/shared-run-wrappers-ee8f207 with `join(folder, "a", 5)`.
"""

import shutil
from functools import partial
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.checkpoint import Checkpoints
from mpitrain.comm.threaded import run

pytestmark = pytest.mark.long
RELEASED = Path(__file__).parents[1] / "released"
DATA = torch.randn(6, 3, 4, 16, generator=torch.Generator().manual_seed(0))  # step, rank, batch
WRAP = {
    "a": partial(checkpoint_wrapper, preserve_rng_state=False),
    "c": partial(torch.compile, backend="eager"),
}
METHODS = {
    "diloco": {"synchronizer": mt.DiLoCo(every=2), "compressor": mt.TopK(0.1)},
    "by name": {"compressor": {"0.0.weight": "power_sgd"}},
}


def network(wrappers):
    torch.manual_seed(0)
    block = nn.Sequential(nn.Linear(16, 16), nn.Tanh())
    for letter in wrappers:
        block = WRAP[letter](block)
    return nn.Sequential(block, nn.Linear(16, 16))


def step(model, optimizer, x):
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()


def train(folder, wrappers, method, steps):
    """Resume on three ranks, and save inside `averaged_model()`; return the last weights."""
    models = [(network(wrappers), network(wrappers)) for _ in range(3)]

    def program(comm):
        model, teacher = models[comm.rank]
        sgd = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        optimizer = mt.DistributedOptimizer(sgd, model, comm, **METHODS[method])
        parts = {"model": model, "optimizer": optimizer, "state": {"teacher": teacher}}
        with Checkpoints(folder, comm=comm) as checkpoints:
            first = checkpoints.load(**parts)
            assert first == steps - 3
            for batches in DATA[first:steps]:
                step(model, optimizer, batches[comm.rank])
            with optimizer.averaged_model():
                checkpoints.save(steps, **parts)
        return list(model.parameters())

    with torch.compiler.set_stance("force_eager"):  # the ranks are threads
        return run(3, program)[0]


def plain(folder, method):
    train(folder, "", method, 3)
    return train(folder, "", method, 6)


@pytest.mark.parametrize("method", METHODS)
def test_a_run_continues_exactly_with_other_wrappers(tmp_path, method):
    expected = plain(tmp_path / "plain", method)
    for first, second in ("", "ac"), ("ca", ""), ("a", "c"):
        train(folder := tmp_path / f"{first}-{second}", first, method, 3)
        assert_close(train(folder, second, method, 6), expected, rtol=0, atol=0)


@pytest.mark.parametrize("wrappers", ["", "ca"])
def test_a_released_checkpoint_with_the_wrappers_names_loads_whole(tmp_path, wrappers):
    folder = shutil.copytree(RELEASED / "wrappers-ee8f207", tmp_path / "old")
    assert_close(train(folder, wrappers, "diloco", 6), plain(tmp_path / "plain", "diloco"))


def join(folder, wrappers, steps=None):
    def program(comm):
        model, shared = network(wrappers), mt.SharedRun(folder, 40)
        method = mt.DiLoCo(every=2, between=shared)
        sgd = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        optimizer = mt.DistributedOptimizer(sgd, model, comm, synchronizer=method)
        sampler = mt.Sampler(72, 4, shuffle=False, comm=comm)
        loader = torch.utils.data.DataLoader(DATA.view(72, 16), batch_sampler=sampler)
        for x in islice(shared.batches(sampler, loader), steps):
            step(model, optimizer, x)
        optimizer.synchronize()
        return list(model.parameters())

    return run(1, program)[0]


@pytest.mark.parametrize("wrappers", ["", "a"])
def test_a_released_shared_run_with_the_wrappers_names_continues(tmp_path, wrappers):
    folder = shutil.copytree(RELEASED / "shared-run-wrappers-ee8f207", tmp_path / "old")
    join(tmp_path / "plain", "", 5)
    assert_close(join(folder, wrappers), join(tmp_path / "plain", ""))
