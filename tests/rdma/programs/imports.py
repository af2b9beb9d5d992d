"""Make one training step. With restarts, rank 1 is then killed once."""

import os
import signal

import torch

import mpitrain as mt

comm = mt.init()
model = torch.nn.Linear(1, 1)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model)
model(torch.ones(1)).backward()
optimizer.step()
attempt = os.environ.get("MPITRAIN_RESTART_COUNT")
print(f"attempt {attempt}: {comm.all_reduce(torch.ones(1)).item()} by {torch.__file__}")
if attempt == "0" and comm.rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
comm.barrier()
