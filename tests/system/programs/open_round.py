"""Ends within a round of local steps, after its optimizers have been collected."""

import gc

import torch

import mpitrain as mt


def train():
    model = torch.nn.Linear(4, 1)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = mt.DistributedOptimizer(sgd, model, synchronizer=mt.LocalSGD(every=4))
    model(torch.full((4,), float(optimizer.comm.rank))).backward()
    optimizer.step()


mt.init()
train()
train()
gc.collect()
