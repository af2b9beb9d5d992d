"""A job of the shared run argv[1], which notes its samples and its weights in JOB.notes.

Until the file `fast` exists, three jobs would need longer than the test waits for anything.
"""

import json
import os
import sys
import time

import torch

import mpitrain as mt

SAMPLES, BATCH, PACE, FAST_BATCHES_PER_STEP = 10_000, 2, 0.3, 100


def note(**row):
    with open(f"{run.job}.notes", "a") as file:
        file.write(json.dumps({"round": run.round, **row}) + "\n")


mt.init()
torch.manual_seed(int(os.environ["SLURM_ARRAY_TASK_ID"]))  # only the run makes the weights equal
model = torch.nn.Linear(1, 1)
run = mt.SharedRun(sys.argv[1], samples=SAMPLES)
sgd = torch.optim.SGD(model.parameters(), lr=1e-3)
optimizer = mt.DistributedOptimizer(sgd, model, synchronizer=mt.LocalSGD(every=4, between=run))
data = range(10 * SAMPLES)  # the run stays in its first epoch
sampler = mt.Sampler(len(data), BATCH)
loader = torch.utils.data.DataLoader(data, batch_sampler=sampler)
noted, indices = None, []
for batch in run.batches(sampler, loader):
    if noted != run.round:
        noted = run.round
        note(weights=[model.weight.item(), model.bias.item()])
    indices += batch.tolist()
    if not os.path.exists("fast"):
        time.sleep(PACE)
    elif len(indices) < FAST_BATCHES_PER_STEP * BATCH:
        continue
    note(indices=indices)
    optimizer.zero_grad()
    model(torch.tensor(indices)[:, None] / len(data)).square().mean().backward()
    optimizer.step()
    indices = []
