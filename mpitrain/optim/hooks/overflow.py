"""Finds the backward passes of a DDP or FSDP2 model whose step a GradScaler will skip.

torch does not tell a step hook of a skipped step, so the gradients are checked when backward ends.
A check makes the host wait for the GPU, and takes place only where the method depends on it.
"""

from math import nan

import torch
from torch import Tensor

from mpitrain.optim.hooks.missing_scaler import MissingScalerCheck, all_finite
from mpitrain.optim.hooks.parallel_model import ParallelModel
from mpitrain.optim.method.method import Method


class OverflowCheck:
    """Both checks are collective, and return False for gradients that are to be discarded."""

    def __init__(
        self,
        method: Method,
        model: ParallelModel,
        scaler: torch.amp.GradScaler | None,
        missing_scaler: MissingScalerCheck,
    ) -> None:
        self._method = method
        self._model = model
        self._scaler = scaler
        self._missing_scaler = missing_scaler

    def scales_loss(self) -> bool:
        return self._scaler is not None and self._scaler.is_enabled()

    def check_averaged(self, gradients: list[Tensor]) -> bool:
        """Look for an overflow only if it would reach the compressor's state."""
        if not self._method.keeps_state:
            return True
        is_finite = self._model.finite_on_all_ranks(gradients)
        if not is_finite and self._method.needs_scale:
            self._missing_scaler.suspect("residuals are wrong whenever the loss scale changes")
        return is_finite

    def check_local(self, gradients: list[Tensor]) -> bool:
        """Check the gradients of a local step. Without a scaler, few steps look at them."""
        if self.scales_loss():
            return self._agree_on_overflow(gradients)
        # An overflow must not use up the residuals that are carried over.
        if self._missing_scaler.is_early() or self._method.carryover.pending:
            return self._missing_scaler.check(gradients)
        self._missing_scaler.postpone(self._model.worth_keeping(gradients))
        return True

    def _agree_on_overflow(self, gradients: list[Tensor]) -> bool:
        """Make all ranks skip a local step if one does, so that their rounds end together."""
        overflow = torch.tensor([float(not all_finite(gradients))], device="cpu")
        is_finite = not self._method.comm.all_reduce(overflow, "max").item()
        if not is_finite:
            for gradient in gradients:
                gradient.fill_(nan)
        return is_finite
