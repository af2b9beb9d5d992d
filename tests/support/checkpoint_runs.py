"""A small training run to save and load, and ways to do both on ranks that are threads. No tests.

Import `small_blocks` into a module whose tests cut tensors of a few hundred bytes into blocks.
"""

import os

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import ThreadComm, together

from mpitrain.checkpoint import Checkpoints, save
from mpitrain.checkpoint.format import layout
from mpitrain.data import Sampler


class Run:
    """A small training run; its tensors cross block boundaries once BLOCK is small."""

    def __init__(self, seed=0, width=40, dtype=torch.float32, comm=None, optimizer="AdamW"):
        generator = torch.Generator().manual_seed(seed)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(30, width, dtype=dtype),
            torch.nn.BatchNorm1d(width, dtype=dtype),
            torch.nn.Linear(width, 3, dtype=dtype),
        )
        for parameter in self.model.parameters():
            parameter.data = torch.randn(parameter.shape, generator=generator, dtype=dtype)
        groups = [
            {"params": list(self.model[0].parameters()), "lr": 0.02},
            {"params": [*self.model[1].parameters(), *self.model[2].parameters()]},
        ]
        self.optimizer = getattr(torch.optim, optimizer)(groups, lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, 100)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        self.data = Sampler(1000, 8, comm=comm or ThreadComm(0, 1, None))
        self.extra = {}

    def parts(self):
        return {
            "model": self.model,
            "optimizer": self.optimizer,
            "scheduler": self.scheduler,
            "scaler": self.scaler,
            "data": self.data,
            "extra": self.extra,
        }

    def train(self, steps):
        """Take steps whose gradients depend on the parameters and the step alone."""
        for _, batch in zip(range(steps), self.data, strict=False):
            generator = torch.Generator().manual_seed(batch[0] * 0 + self.scheduler.last_epoch)
            x = torch.randn(8, 30, generator=generator, dtype=self.model[0].weight.dtype)
            self.optimizer.zero_grad()
            self.scaler.scale(self.model(x).pow(2).mean()).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.scheduler.step()
        return self

    def digest(self):
        """Return everything as comparable values, tensors as their bits."""
        return bits(
            {
                "model": self.model.state_dict(),
                "optimizer": self.optimizer.state_dict(),
                "scheduler": self.scheduler.state_dict(),
                "scaler": self.scaler.state_dict(),
                "data": self.data.state_dict(),
            }
        )


def bits(value):
    if isinstance(value, (torch.Tensor, numpy.ndarray)):
        tensor = torch.as_tensor(value).detach().cpu().contiguous()
        return (
            str(tensor.dtype),
            tuple(tensor.shape),
            tensor.reshape(-1).view(torch.uint8).numpy().tobytes(),
        )
    if isinstance(value, dict):
        return {key: bits(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(bits(item) for item in value)
    return value


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Cut tensors of a few hundred bytes into several blocks."""
    monkeypatch.setattr(save, "BLOCK", 256)


def saved(path, run, step=1, size=1, **options):
    """Save `run`, the same on every rank, from `size` ranks."""
    return together(
        size, lambda comm: Checkpoints(path, comm=comm, **options).save(step, **run.parts())
    )[0]


def loaded(path, size=1, **options):
    """Load into fresh runs on `size` ranks; return them with the step that each was given."""

    def program(comm):
        run = Run(seed=99, comm=comm, **options)
        run.step = Checkpoints(path, comm=comm).load(**run.parts())
        return run

    return together(size, program)


def flip(path, at, bit=0):
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1 << bit]))


def offset_of(path, dataset):
    with h5py.File(path, "r") as file:
        return file[dataset].id.get_offset()


def steps_in(path):
    return sorted(layout.step_of(name) for name in os.listdir(path) if layout.step_of(name))
