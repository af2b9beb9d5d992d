"""Counts the waits of the host for a simulated GPU, over steps that include replica checks."""

import torch
from device_training import batch, model

FIRST_STEPS = 4  # they may wait
STEPS = 10  # in rounds of two, they include two replica checks, and that for equal batches


def with_batch_norm(device):
    net = model(width=64)
    net.insert(1, torch.nn.BatchNorm1d(64))
    net[0].bias = None  # it would get no gradient, and a round waits if a parameter has not moved
    net.to(device)
    net.means = net[1].running_mean[:2]  # a view looks like a graph that needs the buffer
    return net


def count(net, optimizer, rank, waits):
    """Return how much `waits()` grows in the later steps.

    The GPU catches up between steps, as when a program logs its loss. A value that is read late is
    then there, while a call that synchronizes counts all the same.
    """
    x, total = batch(0, rank)[0].cuda(), 0
    for step in range(FIRST_STEPS + STEPS):
        torch.cuda.synchronize()
        before = waits()
        optimizer.zero_grad()
        net(x).square().mean().backward()
        optimizer.step()
        total += waits() - before if step >= FIRST_STEPS else 0
    return total
