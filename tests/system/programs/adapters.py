"""A linear layer whose weight is an adapter to a frozen base, for writes like those of ReLoRA.

A merge leaves the layer's function unchanged, and with SGD also the training that follows.
"""

import torch


def add_base(layer):
    """Give `layer` a frozen base of zeros, and return it."""
    layer.base = torch.nn.Parameter(torch.zeros_like(layer.weight), requires_grad=False)
    layer.register_forward_hook(lambda layer, inputs, output: output + inputs[0] @ layer.base.T)
    return layer


@torch.no_grad()
def merge(layer):
    layer.base += layer.weight
    layer.weight.zero_()


def merged(layer):
    return (layer.base + layer.weight).detach()


def assert_same_training(found, expected, initial):
    """Rounding may flip a few signs of one-bit deltas. A repeated merge is off by far more."""
    moved = (expected - initial).norm()
    assert (found - expected).norm() < 0.05 * min(moved, initial.norm())
