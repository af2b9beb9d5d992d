"""Scaled: a GradScaler where each rank steps by itself.

Ranks find overflows in different steps. One that does leaves out its own update, and the step
counts all the same, so that the ranks still meet. Where they do, they go on with one scale, the
least, as if the last step had had the overflows of all: a checkpoint holds one scaler.

GradScaler leaves this to an optimizer that says `_step_supports_amp_scaling`: it then hands over
the scale and whether there was an overflow, and calls step() always.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch

from mpitrain.synchronizers.rank_status import Row
from mpitrain.synchronizers.scheduler_sync import SchedulerSync
from mpitrain.utils.user_code import warn

# A scaler: what it has noted of optimizers since its last update(), and by what it had multiplied
# their losses. Where one of them has met the other ranks, the next still has such gradients.
_scaled: weakref.WeakKeyDictionary[Any, tuple[Any, float]] = weakref.WeakKeyDictionary()


class Scales:
    """The loss scale of one rank."""

    def __init__(self, companions: SchedulerSync) -> None:
        self._companions = companions
        self._scaler: Callable[[], Any] = lambda: None

    def update(
        self,
        step: Callable[[Any], Any],
        closure: Any,
        params: Iterable[torch.Tensor],
        handed: dict[str, Any],
    ) -> Any:
        """Call step(closure) with gradients in their own units, or not at all. Local.

        handed: the attributes that GradScaler has given the optimizer.
        """
        if "found_inf" not in handed:
            return step(closure)
        scaler = self._companions.active_scaler()
        if self._companions.scaler is None and self._scaler() is None:
            warn(
                "searching the call stack for the GradScaler is deprecated: pass scaler=scaler to "
                "DistributedOptimizer",
                DeprecationWarning,
            )
        self._scaler = weakref.ref(scaler) if scaler is not None else self._scaler
        if handed["found_inf"].item():
            return None
        if handed["grad_scale"] is not None:
            factor = 1 / _scale_of_losses(self._scaler(), handed["grad_scale"].item())
            for param in params:
                if param.grad is not None:
                    param.grad.mul_(factor)
        return step(closure)

    def told(self) -> tuple[float, float, float]:
        """Return the scale, the steps since it last changed, and whether the last overflowed."""
        scaler = self._scaler()
        if scaler is None or scaler._scale is None:
            return 0.0, 0.0, 0.0
        return (
            scaler._scale.item(),
            scaler._growth_tracker.item(),
            max((found.item() for found in _found(scaler)), default=0.0),
        )

    def agree(self, rows: list[Row]) -> None:
        """Take the scale that all go on with. Local; the same on every rank."""
        scaler, scales = self._scaler(), [row.scale for row in rows if row.scale]
        if scaler is None or scaler._scale is None or not scales:
            return
        if scaler._per_optimizer_states:  # else there are no such losses
            _scaled[scaler] = (
                scaler._per_optimizer_states,
                _scale_of_losses(scaler, scaler._scale.item()),
            )
        scaler._scale.fill_(min(scales))
        scaler._growth_tracker.fill_(int(min(row.growing for row in rows if row.scale)))
        if any(row.overflow for row in rows):
            for found in _found(scaler):
                found.fill_(1.0)


def _scale_of_losses(scaler: Any, now: float) -> float:
    """Return by what the losses of this step were multiplied. now: the scale of `scaler`."""
    if scaler is None or scaler not in _scaled:
        return now
    known, before = _scaled[scaler]
    return before if known is scaler._per_optimizer_states else now


def _found(scaler: Any) -> list[torch.Tensor]:
    """Return where `scaler` has noted overflows since its last update."""
    return [
        found
        for state in scaler._per_optimizer_states.values()
        for found in state["found_inf_per_device"].values()
    ]
