"""Alike: the update of ranks that have the same model, computed once for all of them.

Where gradients are the mean in every step, each rank would compute the same from the same numbers:
a third of what a step of a small model takes. So the first to come computes it, with the optimizer
that each would have, and all take the result.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch


class Common:
    """The model that all ranks have, and its optimizer, made(parameters)."""

    def __init__(
        self,
        model: torch.nn.Module,
        made: Callable[[Iterable[torch.Tensor]], torch.optim.Optimizer],
    ) -> None:
        self.params = list(copy.deepcopy(model).parameters())
        self._optimizer = made(self.params)
        self._lock = threading.Lock()
        self._steps = 0

    def step(self, number: int, params: Sequence[torch.Tensor], rate: float) -> None:
        """Make step `number` from the gradients of `params`, unless another rank has."""
        with self._lock:
            if number == self._steps:
                return
            for ours, its in zip(self.params, params, strict=True):
                ours.grad = its.grad
            for group in self._optimizer.param_groups:
                group["lr"] = rate
            self._optimizer.step()
            self._steps = number


class Alike(torch.optim.Optimizer):
    """The optimizer of one of these ranks.

    None is a step ahead of another: it would need the mean of all gradients for that.
    """

    def __init__(self, model: torch.nn.Module, common: Common) -> None:
        super().__init__(model.parameters(), {"lr": 0.0})
        self._common, self._steps = common, 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Take the parameters that all have after this step."""
        (group,) = self.param_groups
        self._steps += 1
        self._common.step(self._steps, group["params"], group["lr"])
        for own, ours in zip(group["params"], self._common.params, strict=True):
            own.copy_(ours)
