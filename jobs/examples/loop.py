"""Train in your own loop, save on Ctrl-C, and resume at the exact batch.

    mpitrain launch -n 2 jobs/examples/loop.py

Press Ctrl-C while it trains, then start it again, on the same or another number of ranks. Delete
runs/mine to start over or to train another model. This file needs no other: copy it, and put in
your own `Model`, `dataset` and `loss_of`.
"""

import torch
from torch.utils.data import DataLoader, TensorDataset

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
sampler = mt.Sampler(len(dataset), batch_size=64 // comm.size)
loader = DataLoader(dataset, batch_sampler=sampler)
torch.manual_seed(1 + comm.rank)  # each rank has its own dropout and augmentation
checkpoints = mt.Checkpoints("runs/mine")
step = checkpoints.load(model=model, optimizer=optimizer, data=sampler)
if comm.rank == 0:
    print(f"resuming from step {step}" if step else "starting a new run; Ctrl-C saves and stops")

for epoch in sampler.epochs(10):
    for i, (x, y) in sampler.batches(loader):
        x, y = x.to(comm.device), y.to(comm.device)
        loss = loss_of(model(x), y)
        if comm.rank == 0 and i % 500 == 0:
            print(f"epoch {epoch}, step {step}: loss {loss.item():.6f}")
        optimizer.zero_grad()
        loss.backward()  # also averages the gradients over the ranks
        optimizer.step()
        step += 1
        if step % 100 == 0:
            mt.record("runs/mine", step, loss=loss)  # for `mpitrain report runs/mine`
        stop = mt.should_stop()  # turns True on all ranks in the same step
        if step % 1000 == 0 or stop or mt.should_save():
            checkpoints.save(step, model=model, optimizer=optimizer, data=sampler)
        if stop:
            if comm.rank == 0:
                print(f"saved step {step}; the same command resumes")
            raise SystemExit
checkpoints.save(step, model=model, optimizer=optimizer, data=sampler)
if comm.rank == 0:
    print(f"finished at step {step}; delete runs/mine to start over")
