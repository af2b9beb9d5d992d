"""Validate after each epoch, keep the best model, and resume a scheduler and a running sum.

    mpitrain launch -n 2 jobs/examples/validation.py
    mpitrain report runs/validation

It prints the same losses however often it is stopped. This file needs no other.
"""

from typing import Any

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split

import mpitrain as mt

comm = mt.init()
torch.manual_seed(0)  # the same data and split on all ranks
inputs = torch.randn(1000, 4)
train, valid = random_split(TensorDataset(inputs, inputs.sum(1, keepdim=True)), [0.8, 0.2])
shard = Subset(valid, range(comm.rank, len(valid), comm.size))

model = torch.nn.Linear(4, 1).to(comm.device)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.02), model)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
sampler = mt.Sampler(len(train), batch_size=64 // comm.size)
loader = DataLoader(train, batch_sampler=sampler)
valid_loader = DataLoader(shard, batch_size=256)
meter = {"total": 0.0, "lowest": float("inf")}  # a resume would lose plain variables

checkpoints = mt.Checkpoints("runs/validation")
best = mt.Checkpoints("runs/validation/best", keep=1)
parts: dict[str, Any] = {
    "model": model,
    "optimizer": optimizer,
    "scheduler": scheduler,
    "data": sampler,
    "extra": meter,  # rank 0's values, so it loads on any number of ranks
}
step = checkpoints.load(**parts)


@torch.no_grad()
def validate() -> float:
    """Return the mean loss of all ranks' shards. All ranks must call it."""
    model.eval()
    total = torch.zeros(1, device=comm.device)
    for x, y in valid_loader:
        total += mse_loss(model(x.to(comm.device)), y.to(comm.device), reduction="sum")
    model.train()
    return float(comm.all_reduce(total)) / len(valid)


for epoch in sampler.epochs(5):
    meter["total"] = 0.0  # a resume within the epoch undoes this
    for _, (x, y) in sampler.batches(loader):
        loss = mse_loss(model(x.to(comm.device)), y.to(comm.device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        meter["total"] += loss.item()
        mt.record("runs/validation", step, loss=loss)
        stop = mt.should_stop()
        if stop or mt.should_save():
            checkpoints.save(step, **parts)
        if stop:
            raise SystemExit
    with optimizer.averaged_model():  # matters with local steps
        error = validate()
        if error < meter["lowest"]:  # all ranks agree
            meter["lowest"] = error
            best.save(step, model=model)
    if comm.rank == 0:
        print(f"epoch {epoch}, loss {meter['total'] / len(sampler):.5f}, validation {error:.4f}")
    scheduler.step(error)  # before the save, or a resume would skip it
    checkpoints.save(step, **parts)
