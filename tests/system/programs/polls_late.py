"""Train with a DistributedOptimizer, and read `stop_requested` only after a long first epoch."""

import os
import time
from pathlib import Path

import torch

import mpitrain as mt

comm = mt.init()
model = torch.nn.Linear(2, 1)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model)
print("running")
while not Path(os.environ["MPITRAIN_RUN_DIR"], "stop").exists():
    time.sleep(0.01)
time.sleep(2)  # the rest of the epoch, in which a signal would be delivered
while True:
    model(torch.ones(2)).backward()
    optimizer.step()
    if optimizer.stop_requested:
        print("saved")
        break
