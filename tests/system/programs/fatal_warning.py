"""All ranks train on the same batch, of which only rank 0 warns."""

import warnings

import torch

import mpitrain as mt

warnings.simplefilter("error", mt.errors.ResultWarning)
mt.init()
model = torch.nn.Linear(2, 2)
optimizer = mt.DistributedOptimizer(torch.optim.SGD(model.parameters()), model)
for _ in range(1000):
    optimizer.zero_grad()
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
print("trained")
