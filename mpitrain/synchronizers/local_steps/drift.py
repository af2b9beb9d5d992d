"""Estimates `Traffic.drift` without a pass over the model, and without waiting for a GPU."""

from collections.abc import Iterable
from math import sqrt
from typing import NamedTuple, SupportsFloat

import torch
from torch import Tensor

SAMPLE = 1 << 18  # elements; a buffer of twice as many or more is sampled
ROW = 1024  # consecutive elements of a sample


class SampledNorm:
    """The L2 norm of flat tensors, from evenly spaced rows. Only `float()` waits for a device."""

    def __init__(self, flats: Iterable[Tensor]) -> None:
        self._norms: list[tuple[Tensor, float]] = []  # of each sample, and its factor
        for flat in flats:
            spacing = flat.numel() // SAMPLE
            sample = flat.unfold(0, ROW, ROW * spacing) if spacing > 1 else flat
            norm = torch.linalg.vector_norm(sample)
            self._norms.append((norm, sqrt(flat.numel() / max(1, sample.numel()))))

    def squared(self) -> Tensor:
        """Return the square with shape (1,), on the device of the first tensor."""
        device = self._norms[0][0].device if self._norms else "cpu"
        total = torch.zeros(1, dtype=torch.float64, device=device)
        for norm, factor in self._norms:
            total += (norm.to(total) * factor).square()
        return total

    def __float__(self) -> float:
        return sqrt(self.squared().item())


class Drift(NamedTuple):
    """The distance of this rank's delta from the mean delta, relative to the mean's norm."""

    own_norm: SupportsFloat = 0.0
    mean_norm: SupportsFloat = 0.0

    def __float__(self) -> float:
        own, mean = float(self.own_norm), float(self.mean_norm)
        return max(own**2 - mean**2, 0.0) ** 0.5 / mean if mean else 0.0
