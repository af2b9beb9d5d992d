"""The task: which digit was written, by a small network; the pictures come with scikit-learn.

1797 pictures of 8 x 8 points. The last fifth is held out: other people wrote it.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import torch
from torch import nn

from mpitrain.errors import UsageError

CHANNELS = 8


class Digits:
    """Handwritten digits, as `load_digits` of scikit-learn has them."""

    unit = "cross entropy"
    about = "a small network of convolutions on scikit-learn's handwritten digits"
    scale = 1.0
    rate = 0.01

    def __init__(self, batch: int, ranks: int, width: int = 64, context: int = 0) -> None:
        try:
            datasets: Any = import_module("sklearn.datasets")
        except ImportError:
            raise UsageError(
                "--task digits needs scikit-learn, which has the pictures: "
                "pip install scikit-learn, or take --task text"
            ) from None
        data = datasets.load_digits()
        pictures = torch.as_tensor(data.images, dtype=torch.float32)[:, None] / 16
        digits = torch.as_tensor(data.target, dtype=torch.int64)
        cut = len(digits) - len(digits) // 5
        self.train = pictures[:cut], digits[:cut]
        self.held_out = pictures[cut:], digits[cut:]
        self._batch, self._ranks, self._width = batch, ranks, width

    def model(self, seed: int) -> nn.Module:
        """Return a new model."""
        torch.manual_seed(seed)
        return nn.Sequential(
            nn.Conv2d(1, CHANNELS, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(CHANNELS, 2 * CHANNELS, 3, stride=2, padding=1),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(2 * CHANNELS * 16, self._width),
            nn.ReLU(),
            nn.Linear(self._width, 10),
        )

    def loss(self, model: Any, seed: int, step: int, rank: int) -> torch.Tensor:
        """Return the loss of a rank's batch: the same pictures for every method."""
        draw = torch.Generator().manual_seed((seed << 32) + step)
        chosen = torch.randint(len(self.train[1]), (self._ranks, self._batch), generator=draw)[rank]
        pictures, digits = self.train
        return nn.functional.cross_entropy(model(pictures[chosen]), digits[chosen])

    @torch.no_grad()
    def quality(self, model: Any) -> tuple[float, float]:
        """Return the loss on the held-out pictures, and the share that is told right."""
        pictures, digits = self.held_out
        told = model(pictures)
        return (
            nn.functional.cross_entropy(told, digits).item(),
            (told.argmax(1) == digits).float().mean().item(),
        )
