"""Supports GradScaler during local steps, where ranks overflow in different steps.

A rank that overflows skips its update but counts the step, so that all ranks still synchronize
together. They then take the smallest scale and share the last step's overflows, because a
checkpoint holds a single scaler. This relies on `_step_supports_amp_scaling`: GradScaler then
always calls step(), and sets `grad_scale` and `found_inf` on the optimizer.
"""

import weakref
from collections.abc import Iterable
from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.utils.private_names import require
from mpitrain.utils.torch_compat import SCALING, growth_tracker_of, scale_of, scaler_states

# For each scaler: its per-optimizer states of this step, and the scale of this step's losses. After
# the first optimizer has changed the scale, the gradients of the next still have the old scale.
_step_scales: weakref.WeakKeyDictionary[Any, tuple[object, float]] = weakref.WeakKeyDictionary()


class LossScale:
    def __init__(self, schedulers: SchedulerSync) -> None:
        self._schedulers = schedulers
        self._scaler: torch.amp.GradScaler | None = None  # once it has stepped the optimizer

    def unscale(self, params: Iterable[torch.Tensor], optimizer: object | None) -> bool:
        """Unscale the gradients; return False on overflow. A scaler may step `optimizer`."""
        if self._schedulers.scaler is not None:
            require(SCALING)
        attributes = {} if optimizer is None else vars(optimizer)
        if "found_inf" not in attributes:
            return True
        self._scaler = self._schedulers.scaler
        if self._scaler is None:
            raise UsageError(
                "a GradScaler steps the optimizer, and the ranks' loss scales would drift apart in "
                "local steps: pass scaler=scaler together with the synchronizer"
            )
        if attributes["found_inf"].item():
            return False
        if attributes["grad_scale"] is not None:
            factor = 1 / _step_scale(self._scaler, attributes["grad_scale"].item())
            for param in params:
                if param.grad is not None:
                    param.grad.mul_(factor)
        return True

    def status(self) -> tuple[float, float, float]:
        """Return `scale`, `growth_tracker` and `overflow` of `RankStatus`."""
        scaler = self._scaler
        if scaler is None or scale_of(scaler) is None:
            return 0.0, 0.0, 0.0
        overflow = max((flag.item() for flag in _overflow_flags(scaler)), default=0.0)
        return scale_of(scaler).item(), growth_tracker_of(scaler).item(), overflow

    def align(self, summary: Summary) -> None:
        """Give the scaler the state that all ranks continue with. Local."""
        scaler = self._scaler
        if scaler is None or scale_of(scaler) is None or not summary.scale:
            return
        if states := scaler_states(scaler):
            _step_scales[scaler] = states, _step_scale(scaler, scale_of(scaler).item())
        scale_of(scaler).fill_(summary.scale)
        growth_tracker_of(scaler).fill_(summary.growth_tracker)
        if summary.overflow:
            for flag in _overflow_flags(scaler):
                flag.fill_(1.0)


def _step_scale(scaler: torch.amp.GradScaler, current: float) -> float:
    if scaler not in _step_scales:
        return current
    states, scale = _step_scales[scaler]
    return scale if states is scaler_states(scaler) else current


def _overflow_flags(scaler: torch.amp.GradScaler) -> list[torch.Tensor]:
    states = scaler_states(scaler).values()
    return [flag for state in states for flag in state["found_inf_per_device"].values()]
