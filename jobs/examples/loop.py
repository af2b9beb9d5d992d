"""Train in your own loop, save on Ctrl-C, and resume at the exact batch.

    mpitrain launch -n 2 jobs/examples/loop.py

Press Ctrl-C while it trains, then start it again, on any number of ranks that divides the batch.
Delete runs/mine to start over or to train another model. This file needs no other: copy it, and put
in your own `Model`, `dataset` and `loss_of`.
"""

import torch
from torch.utils.data import TensorDataset

import mpitrain as mt

SAMPLES = 128_000


class Model(torch.nn.Sequential):
    def __init__(self) -> None:
        super().__init__(torch.nn.Linear(4, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))


torch.manual_seed(0)  # all ranks, and every start, must generate the same data
inputs = torch.randn(SAMPLES, 4)
dataset = TensorDataset(inputs, inputs.tanh().sum(dim=1, keepdim=True))
loss_of = torch.nn.functional.mse_loss

comm = mt.init()
model = Model().to(comm.device)  # this rank's GPU, or else the CPU
optimizer = mt.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model)
run = mt.Run("runs/mine", model=model, optimizer=optimizer)  # resumes, if there is a checkpoint

for _ in run.epochs(10):
    for x, y in run.batches(dataset, global_batch=64):
        loss = loss_of(model(x), y)
        optimizer.zero_grad()
        loss.backward()  # also averages the gradients over the ranks
        optimizer.step()
        run.log(loss=loss)  # for the progress line and `mpitrain report runs/mine`
