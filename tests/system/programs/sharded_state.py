"""Saves and loads over gloo, without mpitrain.init; prints how much each call raises peak memory.

Usage: sharded_state.py DIRECTORY MIB [all]. MIB: of parameters and momentum together.
The figures of docs/checkpoints.md: torchrun --standalone --nproc-per-node 4 THIS DIR 1024 all
"""

import json
import os
import re
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

import mpitrain as mt

LAYERS = 2  # so that even one whole tensor, a quarter of the state, shows in the peak


def status(key):
    return int(re.search(rf"{key}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def measure(name, function, *arguments, **options):
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = status("VmRSS")
    function(*arguments, **options)
    peaks[name] = round(status("VmHWM") - before)


def build(dim):
    with torch.device("meta"):
        rows = mib * 2**20 // (8 * LAYERS * 4096) + 1  # uneven along dimension 0
        model = torch.nn.Sequential(*(torch.nn.Linear(4096, rows, False) for _ in range(LAYERS)))
    fully_shard(model, shard_placement_fn=lambda _: Shard(dim)).to_empty(device="cpu")
    for param in model.parameters():
        param.detach().to_local().zero_()
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), momentum=0.9)}


def shards(parts):
    params = list(parts["model"].parameters())
    moments = [parts["optimizer"].state[param]["momentum_buffer"] for param in params]
    return [x.detach().to_local() for x in params + moments]


def round_trip(name, dim=0, blocking=True, **options):
    parts = build(dim)
    for param in parts["model"].parameters():
        parts["optimizer"].state[param]["momentum_buffer"] = torch.empty_like(param)
    sums = [x.uniform_().sum() for x in shards(parts)]
    with mt.Checkpoints(root / name, **options) as checkpoints:
        measure(f"save {name}", checkpoints.save, 1, **parts, blocking=blocking)
        parts = build(dim)
        measure(f"load {name}", checkpoints.load, **parts)
    assert [x.sum() for x in shards(parts)] == sums


root, mib, peaks = Path(sys.argv[1]), int(sys.argv[2]), {}
dist.init_process_group("gloo")
if "TORCHELASTIC_RUN_ID" in os.environ:
    alone = mt.Checkpoints(root / "alone")
    if dist.get_rank() == 0:
        alone.save(1, model=torch.nn.Linear(2, 2))
    mt.Checkpoints(root / "group", comm=dist.group.WORLD).save(1, model=torch.nn.Linear(2, 2))
    mt.Checkpoints(root / f"own{dist.get_rank()}", comm="self").save(1, model=torch.nn.Linear(2, 2))
else:
    mt.Checkpoints(root / "group").save(1, model=torch.nn.Linear(2, 2))
round_trip("one writer", coherent=False)
if "all" in sys.argv:
    round_trip("shared")
    round_trip("sharded", mode="sharded")
    round_trip("columns", dim=1)
    round_trip("background", blocking=False)
(root / f"peaks{dist.get_rank()}.json").write_text(json.dumps(peaks))
dist.barrier()
dist.destroy_process_group()
