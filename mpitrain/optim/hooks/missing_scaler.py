"""Notices a GradScaler that the program has not passed to a method under DDP or FSDP2."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from mpitrain.errors import ResultWarning
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.user_code import warn

# Local backward passes that are checked at once for overflow. A GradScaler begins too high, and DDP
# replaces its buckets after them, so that keeping those for a later check would cost memory.
EARLY_CHECKS = 2
LEAST_SCALE = 256  # by which gradients shrink before the step; clipping and averaging do less


class MissingScalerCheck:
    """Warns once if gradients overflow, and the program unscales those of the next step.

    An overflow alone may come from a bad batch, which the program skips.

    A check makes the host wait for the GPU. So in local steps, only the first EARLY_CHECKS backward
    passes are checked at once. Later checks are postponed, and take place only if the program skips
    the step. That is done only once, because some programs discard a backward in every step.
    While a loaded residual waits to be carried over, each backward is checked at once.
    """

    def __init__(self, scaler: Any) -> None:
        self._warns = scaler is None
        self._early_checks = EARLY_CHECKS if scaler is None else 0  # that remain
        self._postpones = scaler is None
        self._postponed: list[Tensor] = []  # gradients of the last backward
        self._harm = ""  # of a missing scaler, from an overflow until the next step
        self._largest = 0.0  # value of the gradients in between

    def is_early(self) -> bool:
        return self._early_checks > 0

    def check(self, gradients: list[Tensor]) -> bool:
        """Return whether the gradients of a local step are finite."""
        if self._early_checks:
            self._early_checks -= 1
        is_finite = all_finite(gradients)
        if not is_finite:
            self.suspect("a rank that skips a step misses the end of the round")
        return is_finite

    def postpone(self, gradients: list[Tensor]) -> None:
        if self._postpones:
            self._postponed = gradients

    def check_postponed(self) -> None:
        """Call it when the program has skipped a step."""
        if self._postponed:
            self._postpones = False
            self.check(self._postponed)

    def drop_postponed(self) -> None:
        self._postponed = []

    def suspect(self, harm: str) -> None:
        """Call it after an overflow."""
        self._harm = harm if self._warns else ""
        self._largest = 0.0

    def after_backward(self, gradients: list[Tensor]) -> None:
        if self._harm:
            self._largest = _largest(gradients)

    def after_step(self, params: Sequence[Tensor]) -> None:
        """A fused optimizer unscales the gradients within its step."""
        if not (self._harm and 0 < self._largest < torch.inf):
            return
        harm, self._harm = self._harm, ""
        used = _largest([shard_of(param.grad) for param in params if param.grad is not None])
        if 0 < used * LEAST_SCALE <= self._largest:
            self._warns = False
            warn(
                "gradients have overflowed and are then unscaled, as by a GradScaler: pass "
                f"scaler=scaler when you register the method, or else {harm}",
                ResultWarning,
            )


def all_finite(gradients: list[Tensor]) -> bool:
    sums = [x.sum(dtype=torch.promote_types(x.dtype, torch.float32)) for x in gradients]
    return not sums or bool(torch.stack([x.to(sums[0].device) for x in sums]).isfinite().all())


def _largest(gradients: list[Tensor]) -> float:
    dense = [x for x in gradients if x.numel() and not x.is_sparse]
    return max((float(torch.linalg.vector_norm(x, torch.inf)) for x in dense), default=0.0)
