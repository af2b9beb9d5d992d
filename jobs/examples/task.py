"""The model and data that most examples import. Replace them with your own."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

import mpitrain as mt

torch.manual_seed(0)  # all ranks, and every start, must generate the same data
net = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 64))
inputs = torch.randn(512, 64)
dataset = TensorDataset(inputs, inputs.sin())
loss_of = nn.functional.mse_loss


def make_optimizer() -> Optimizer:
    return torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)


def batches(
    directory: str, optimizer: Optimizer | Sequence[Optimizer], method: Any
) -> Iterator[list[torch.Tensor]]:
    """Yield this rank's batches of two epochs, on the device of `net`. All ranks must call it.

    It resumes from `directory`, saves there after each epoch, and saves and exits on request.
    `method` is what `register_compression` or `register_synchronizer` returned.
    """
    device = next(net.parameters()).device
    sampler = mt.Sampler(len(dataset), 16, comm=dist.group.WORLD)
    loader = DataLoader(dataset, batch_sampler=sampler)
    checkpoints = mt.Checkpoints(directory)
    state = {"method": method}
    parts: dict[str, Any] = {"model": net, "optimizer": optimizer, "data": sampler, "state": state}
    step = checkpoints.load(**parts)
    if step and sampler.rank == 0:
        print(f"resuming from step {step} in {directory}")
    for _ in sampler.epochs(2):
        for _, batch in sampler.batches(loader):
            yield [tensor.to(device) for tensor in batch]
            step += 1
            stop = mt.should_stop()
            if stop or mt.should_save() or step % len(sampler) == 0:
                checkpoints.save(step, **parts)
                if sampler.rank == 0:
                    print(f"saved step {step} in {directory}; {method.traffic}")
            if stop:
                raise SystemExit
