"""Validate after each epoch, step a scheduler with the result, and keep the best model.

    mpitrain launch -n 2 jobs/examples/validation.py
    mpitrain report runs/validation

It prints the same errors however often it is stopped. This file needs no other.
"""

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset, random_split

import mpitrain as mt

comm = mt.init()
torch.manual_seed(0)  # the same data and split on all ranks
inputs = torch.randn(1000, 4)
train, valid = random_split(TensorDataset(inputs, inputs.sum(1, keepdim=True)), [0.8, 0.2])

model = torch.nn.Linear(4, 1).to(comm.device)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.02), model)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
run = mt.Run("runs/validation", model=model, optimizer=optimizer, scheduler=scheduler)


def errors_of(x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Return one number for each sample."""
    return (model(x) - y).square().mean(dim=1)


for epoch in run.epochs(5):
    for x, y in run.batches(train, global_batch=64):
        loss = mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        run.log(loss=loss)
    error = run.evaluate(valid, errors_of)  # the ranks share the work, and all get the mean
    run.log(error=error)
    run.progress.say(f"epoch {epoch}, validation {error:.4f}")
    run.keep_best(error)  # in runs/validation/best
    scheduler.step(error)
