"""Draws samples with replacement, in proportion to their weights.

A draw inverts the cumulative distribution at a uniform number. It needs no generator state, so any
rank can compute any draw, and only sequential float64 arithmetic, which every numpy rounds alike.
The arithmetic is part of the checkpoint format: a resumed run must repeat the draws.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy
import torch
from numpy.typing import NDArray

from mpitrain.errors import Mismatch, UsageError


class SampleWeights:
    """The distribution that `weights` define over `length` samples. Holds 8 bytes per sample."""

    def __init__(self, weights: Any, length: int) -> None:
        values = _validated_copy(weights, length)
        values /= values.max()  # so that the sum neither overflows nor is subnormal
        self._cumulative = numpy.cumsum(values, out=values)
        self.digest = hashlib.sha256(values.astype("<f8", copy=False).data).hexdigest()[:16]

    def draw(self, bits: NDArray[numpy.uint64]) -> NDArray[numpy.intp]:
        """Return one sample index for each 64 random bits."""
        uniform = (bits >> numpy.uint64(11)).astype(numpy.float64) * 2.0**-53
        # The product rounds to less than the total, and side="right" passes over zero weights.
        return numpy.searchsorted(self._cumulative, uniform * self._cumulative[-1], side="right")


def check_digest(saved: object, weights: SampleWeights | None) -> None:
    """Raise Mismatch unless the digest in a checkpoint, None without weights, is of `weights`."""
    digest = None if weights is None else weights.digest
    if saved != digest:
        theirs, ours = (f"weights with digest {d}" if d else "no weights" for d in (saved, digest))
        raise Mismatch(
            f"the saved Sampler has {theirs}, this one has {ours}: pass the same weights, or "
            "load without data= and call sampler.set_epoch(epoch)"
        )


def _validated_copy(weights: Any, length: int) -> NDArray[numpy.float64]:
    """Return `weights` as a new float64 array, or raise UsageError."""
    remedy = f"give a list, array or tensor of {length} numbers, one per sample"
    try:
        if isinstance(weights, torch.Tensor):
            weights = weights.detach().cpu()
            weights = weights.float() if weights.dtype == torch.bfloat16 else weights
        values = numpy.asarray(weights)
    except (TypeError, ValueError, RuntimeError) as error:
        raise UsageError(f"weights={weights!r:.60}: {remedy}") from error
    if values.dtype.kind not in "biuf":
        raise UsageError(f"weights={weights!r:.60}: {remedy}")
    if values.shape != (length,):
        raise UsageError(
            f"weights has shape {values.shape}: {remedy}; for weights per class, pass "
            "class_weights[labels]"
        )
    values = values.astype(numpy.float64)
    valid = numpy.isfinite(values) & (values >= 0)
    if not valid.all():
        index = int(valid.argmin())
        raise UsageError(f"weights[{index}]={values[index]}: give a finite number, at least 0")
    if not values.any():
        raise UsageError(f"all {length} weights are 0: give at least one sample a positive weight")
    return values


Weights = SampleWeights  # its name in older pickles
