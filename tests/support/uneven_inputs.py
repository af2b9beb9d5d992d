"""A linear layer with one input in the thousands, beside 31 of unit scale."""

import torch
from torch.nn.functional import mse_loss

SCALES = torch.tensor([3000.0] + [1.0] * 31)
MAX_ERROR = 2 * 0.14  # of `int8`, which rounds twice; with even levels the error is about 1


def layer():
    model = torch.nn.Linear(32, 16, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def loss_of(model, step, rank=0, size=1):
    """Return the loss on a rank's share of the batch. It is 2 before training."""
    z = torch.randn(240, 32, generator=torch.Generator().manual_seed(step))[rank::size]
    return mse_loss(model(z * SCALES), z[:, 1:17] + z[:, 16:])


def error_of_small_columns(grad):
    """Return the relative error of the first step's gradient, without the large column."""
    model = layer()
    loss_of(model, 0).backward()
    exact = model.weight.grad[:, 1:]
    return float((grad[:, 1:] - exact).norm() / exact.norm())
