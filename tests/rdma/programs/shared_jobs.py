"""Three jobs of a shared run: shared_jobs.py DIRECTORY, on both nodes. They log every step.

node2's job is killed after three rounds with node1's, which goes on alone and then stops. A later
job on node2 continues.
"""

import json
import os
import signal
import sys
import time
import zlib
from pathlib import Path

import torch
import torch._dynamo  # once for both jobs of node2
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.shared_run.store import Store

root = Path(sys.argv[1])
store = Store(root / "run")


def train(role, batch, is_over, ending):
    """Train, and raise the signal `ending` in mid-round once is_over(jobs of each own round)."""
    mt.init()
    torch.manual_seed(batch)
    model = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.BatchNorm1d(8))
    run = mt.SharedRun(store.path, samples=10**6, save_every=2)
    method = mt.DiLoCo(every=4, between=run)
    adam = torch.optim.Adam(model.parameters())
    optimizer = mt.DistributedOptimizer(adam, model, synchronizer=method)
    sampler, sizes, previous = mt.Sampler(run.samples, batch), [], None
    for samples in run.batches(sampler, DataLoader(range(run.samples), batch_sampler=sampler)):
        row = {"job": run.job, "round": run.round, "samples": samples.tolist()}
        if run.round != previous:
            tensors = model.state_dict().values()
            row["weights"] = zlib.crc32(b"".join(x.numpy().tobytes() for x in tensors))
            if previous is not None and run.job in (counted := store.verdict(previous).counted):
                sizes.append(len(counted))
        elif ending and is_over(sizes):
            (root / f"{role}.ending").touch()
            signal.raise_signal(ending)
            ending = None
        previous = run.round
        with open(root / f"{role}.jsonl", "a") as log:
            print(json.dumps(row), file=log)
        optimizer.zero_grad()
        (model(samples[:, None].sin()) - 1).square().mean().backward()
        optimizer.step()


def has_survived(sizes):
    return "killed.ending" in os.listdir(root) and sizes[-2:] == [1, 1]


root.mkdir(exist_ok=True)
if os.uname().nodename == "node1":
    try:
        train("survivor", 2, has_survived, signal.SIGTERM)
    finally:
        (root / "left").touch()
elif not os.fork():
    train("killed", 3, lambda sizes: sizes.count(2) >= 3, signal.SIGKILL)
else:
    assert os.wait()[1] == signal.SIGKILL
    while "left" not in os.listdir(root):
        time.sleep(0.2)
    train("later", 5, lambda sizes: len(sizes) >= 2, signal.SIGTERM)
