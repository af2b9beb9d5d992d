"""Under torchrun, one or all ranks save a ZeroRedundancyOptimizer alone. The oracle is Adam."""

import os
from datetime import timedelta
from zlib import crc32

import lone_ranks
import pytest
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import Adam

import mpitrain as mt
from mpitrain.checkpoint.contents import zero


def build(sharded, name):
    torch.manual_seed(crc32(name.encode()))
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    kind = (lambda params: ZeroRedundancyOptimizer(params, Adam)) if sharded else Adam
    return model, [kind(layer.parameters()) for layer in model]


def train(model, optimizers):
    model.zero_grad()
    model(torch.ones(4)).sum().backward()
    for optimizer in optimizers:
        optimizer.step()


def check(name, savers, to=None, stale=False, in_state=False):
    """Return the refusal of the save, or ''."""

    def parts(model, optimizers):
        named = {"state": dict(zip("ab", optimizers, strict=True))}
        return {"model": model, **(named if in_state else {"optimizer": optimizers})}

    zero.WAIT_SECONDS = 60 if len(savers) > 1 else 0.05
    run, plain, loaded = build(True, name), build(False, name), build(in_state, name)
    for step in range(1 + stale):
        train(*run)
        train(*plain)
        for optimizer in run[1] if to is not None and not step else ():
            optimizer.consolidate_state_dict(to)
    refusal = ""
    try:
        if rank in savers:
            mt.Checkpoints(f"{name}{rank}").save(1, **parts(*run))
    except mt.errors.UsageError as error:
        refusal = str(error)
        assert mt.Checkpoints(f"{name}{rank}").load(loaded[0]) == 1
    dist.barrier()
    if not stale or len(savers) > 1:
        mt.Checkpoints(f"{name}{savers[0]}").load(**parts(*loaded))
        train(*loaded)
        train(*plain)
        torch.testing.assert_close(loaded[0].state_dict(), plain[0].state_dict(), rtol=0, atol=0)
    return refusal


def check_late_rank():
    zero.WAIT_SECONDS = 0.05
    model, optimizers = build(True, "late")
    for step in 1, 2:  # only the first save waits
        train(model, optimizers)
        optimizers[0].consolidate_state_dict(0)
        checkpoints = mt.Checkpoints(f"late{rank}", comm="self")
        if rank == 0:
            checkpoints.save(step, model, optimizers[0])
        dist.barrier()
        if rank == 1:
            with pytest.raises(mt.errors.UsageError, match="remove the call of consolidate"):
                checkpoints.save(step, model, optimizers[0])


def check_method_needs_all_ranks():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = Adam(model.parameters())
    mt.register_compression(model, "top_k")
    checkpoints = mt.Checkpoints("method")
    checkpoints.load(model, optimizer)
    os.environ["MPITRAIN_WARN_AFTER"] = "0.1"
    if rank == 0:
        with pytest.raises(mt.errors.UsageError, match=r"call save\(\) and load\(\) on all ranks"):
            checkpoints.save(1, model, optimizer)
    del os.environ["MPITRAIN_WARN_AFTER"]


lone_ranks.check_without_group()
dist.init_process_group("gloo", timeout=timedelta(seconds=60))
rank = dist.get_rank()
assert not check("first", [0], to=0)
check_late_rank()
assert not check("all", [0, 1])
assert not check("all-stale", [0, 1], to=0, stale=True)
assert not check("second", [1], to=1, in_state=True)
assert check("stale", [0], to=0, stale=True).count("older than the weights") == (rank == 0)
check_method_needs_all_ranks()
lone_ranks.check_with_group()
assert not mt.should_stop()
dist.destroy_process_group()
