"""Trains from step 2 to 4 twice: before rank 0 loses its node's memory, and after the restart."""

import glob
import hashlib
import os
import shutil
import signal

import torch

import mpitrain as mt

comm = mt.init(reproducible=True)
torch.manual_seed(comm.rank)
model = torch.nn.Sequential(torch.nn.Linear(600, 600), torch.nn.Dropout(), torch.nn.Linear(600, 1))
optimizer = mt.DistributedOptimizer(torch.optim.Adam(model.parameters()), model)
checkpoints = mt.Checkpoints("checkpoints", local="/dev/shm")
first = checkpoints.load(model=model, optimizer=optimizer)
for step in range(first + 1, 5):
    optimizer.zero_grad()
    model(torch.randn(4, 600)).square().mean().backward()
    optimizer.step()
    if step <= 2 or first:
        checkpoints.snapshot(step, model=model, optimizer=optimizer)
optimizer.synchronize()
if comm.rank == 0:
    with open("digests", "a") as file:
        print(first, hashlib.sha256(model[0].weight.detach().numpy()).hexdigest(), file=file)
    if not first:
        shutil.rmtree(*glob.glob("/dev/shm/mpitrain-snapshots-*"))
        os.kill(os.getpid(), signal.SIGKILL)
comm.barrier()
