"""A small program for `mt.Run`, and the same training in plain torch as its oracle."""

import json
import signal
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import mpitrain as mt

SAMPLES, BATCH = 60, 12
EPOCH = SAMPLES // BATCH


def make_data(count=SAMPLES):
    """Return (x, y, index) of each sample."""
    x = torch.randn(count, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x.sum(1, keepdim=True).sin(), torch.arange(count))


def make_model(dropout=0.0, width=8):
    torch.manual_seed(0)
    layers = nn.Linear(4, width), nn.Tanh(), nn.Dropout(dropout), nn.Linear(width, 1)
    return nn.Sequential(*layers).double()


def weights_of(model):
    params = [x.full_tensor() if hasattr(x, "full_tensor") else x for x in model.parameters()]
    return torch.cat([x.detach().flatten() for x in params])


def global_batches(epochs):
    """Return the indices of each batch, by epoch."""
    sampler = mt.Sampler(SAMPLES, BATCH, comm="self")
    return [[list(map(int, batch)) for batch in sampler] for _ in range(epochs)]


def plain_torch(epochs, skipped=(), accumulate=1, steps=None):
    """Return the weights of `Program` without dropout. skipped: (epoch, index) of batches."""
    model, (x, y, _) = make_model(), make_data().tensors
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    scheduler, made = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), 0
    for epoch, batches in enumerate(global_batches(epochs)):
        for index, batch in enumerate(batches):
            if (epoch, index) in skipped or made == steps:
                continue
            mse_loss(model(x[batch]), y[batch]).backward()
            if (index + 1) % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                made += 1
        scheduler.step()
    return weights_of(model)


class Program:
    """One start of a training program.

    Args:
        wrap: Gives the module to call for a model, such as DDP.
        distribute: Gives the optimizer to step for (optimizer, wrapped model).
    """

    def __init__(self, directory, dropout=0.0, width=8, wrap=None, distribute=None, **options):
        self.directory, self.data = directory, make_data()
        self.model = make_model(dropout, width)
        self.forward = wrap(self.model) if wrap else self.model
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.02)
        if distribute:
            self.optimizer = distribute(self.optimizer, self.forward)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        parts = {"model": self.forward, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.run = mt.Run(directory, **parts, **options)
        self.epochs, self.trained = [], []

    def train(self, epochs, accumulate=1, spoil=None, after=None, tail=None, **options):
        """Return the weights.

        Args:
            spoil: Gives the loss for (epoch, index, loss), or None to skip the batch.
            after: Is called with (epoch, index) at the end of each batch.
            tail: Is called with the epoch, after the scheduler's step.
        """
        run = self.run
        for epoch in run.epochs(epochs):
            self.epochs.append(epoch)
            for x, y, _ in run.batches(self.data, **{"global_batch": BATCH, **options}):
                loss = self.loss(x, y, epoch, spoil)
                if loss is None:
                    continue
                loss.backward()
                if (run.index + 1) % accumulate == 0:
                    self.optimizer.step()
                    self.optimizer.zero_grad()
                run.log(loss=loss)
                self.trained.append((epoch, run.index))
                if after:
                    after(epoch, run.index)
            self.scheduler.step()
            if tail:
                tail(epoch)
        return weights_of(self.model)

    def loss(self, x, y, epoch, spoil):
        if spoil and spoil(epoch, self.run.index, 0.0) is None:
            return None
        loss = mse_loss(self.forward(x), y)
        return spoil(epoch, self.run.index, loss) if spoil else loss

    def errors(self, x, y, _):
        return {"error": (self.forward(x) - y).square()}

    def until_stopped(self, epochs, place, **options):
        """Train, with a scheduler's warning in the batch at `place`. Return the saved step."""
        with pytest.raises(SystemExit) as stop:
            self.train(epochs, after=lambda *now: now == place and warn(), **options)
        assert stop.value.code == 75
        return self.run.step


def warn():
    signal.raise_signal(signal.SIGUSR1)


def nan_at(*places):
    return lambda epoch, index, loss: loss * torch.nan if (epoch, index) in places else loss


def skip_at(*places):
    return lambda epoch, index, loss: None if (epoch, index) in places else loss


def rows(directory, kind):
    lines = Path(directory, "metrics.jsonl").read_text().splitlines()
    return [row for row in map(json.loads, lines) if row["kind"] == kind]


def saved_steps(directory):
    return sorted(int(path.stem[5:]) for path in Path(directory).glob("step-*.h5"))
