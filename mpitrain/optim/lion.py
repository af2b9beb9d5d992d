"""Lion and Signum: optimizers that move each parameter by the sign of a momentum."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, ParamsT

from mpitrain.errors import UsageError
from mpitrain.optim.layerwise import Group, is_number


class SignOptimizer(Optimizer, ABC):
    """The update in two halves, between which `MajorityVote` replaces the signs by their vote."""

    @abstractmethod
    def _betas(self, group: Group) -> tuple[float, float]:
        """Return the momentum's weight in the update, and in the next momentum."""

    @abstractmethod
    def _check_betas(self, group: Group) -> None:
        """Raise UsageError for an invalid momentum option."""

    def add_param_group(self, param_group: Group) -> None:
        group = self.defaults | param_group
        for option in ("lr", "weight_decay"):
            if not is_number(group[option]):
                raise self._error(group, option, "a number, at least 0")
        self._check_betas(group)
        super().add_param_group(param_group)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient; return the result of `closure`."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for param in (param for param in group["params"] if param.grad is not None):
                direction = torch.empty_like(param)
                self.advance_momentum(param, group, param.grad.to_dense(), direction)
                # The sign of NaN is 0. This adds NaN where the momentum is not finite, else zero.
                signs = direction.sign_().add_(self.state[param]["exp_avg"], alpha=0)
                self.apply_signs(param, group, signs)
        return loss

    def advance_momentum(self, param: Tensor, group: Group, grad: Tensor, out: Tensor) -> None:
        """Add `grad` to the momentum, and write the values whose signs are the update to `out`."""
        state = self.state[param]
        beta1, beta2 = self._betas(group)
        if "exp_avg" not in state:
            state["exp_avg"] = torch.zeros_like(param)
        momentum = state["exp_avg"]
        if grad.dtype != momentum.dtype:  # the parameter has a grad_dtype
            grad = grad.to(momentum.dtype)
        if out.dtype == momentum.dtype:
            torch.lerp(momentum, grad, 1 - beta1, out=out)
        else:
            out.copy_(momentum.lerp(grad, 1 - beta1))
        momentum.lerp_(grad, 1 - beta2)

    def apply_signs(self, param: Tensor, group: Group, signs: Tensor) -> None:
        """Apply the weight decay, and move `param` by the learning rate against `signs`."""
        rate = float(group["lr"])
        if group["weight_decay"]:
            param.mul_(1 - rate * group["weight_decay"])
        param.add_(signs, alpha=-rate)

    def _error(self, group: Group, option: str, expected: str) -> UsageError:
        return UsageError(f"{type(self).__name__}({option}={group[option]!r}): give {expected}")


class Lion(SignOptimizer):
    """Move each parameter by the learning rate, against the sign of momentum and gradient.

        p = p (1 - lr weight_decay) - lr sign(beta1 m + (1 - beta1) g)
        m = beta2 m + (1 - beta2) g

    It is an ordinary torch optimizer, with one state tensor per parameter. With
    `synchronizer="majority_vote"` it sends one bit per value.
    Source: Chen et al., Symbolic discovery of optimization algorithms (NeurIPS 2023).

    Args:
        params: Real parameters, or parameter groups.
        lr: The learning rate. Start with a third to a tenth of AdamW's.
        betas: The weight of the momentum in the update, and in the next momentum.
        weight_decay: Decoupled, as in AdamW. Raise it by the factor by which `lr` is lower.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.Lion(model.parameters(), lr=3e-4, weight_decay=0.3)`
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-4,
        betas: tuple[float, float] = (0.9, 0.99),
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay})

    def _betas(self, group: Group) -> tuple[float, float]:
        return group["betas"][0], group["betas"][1]

    def _check_betas(self, group: Group) -> None:
        betas = group["betas"]
        is_pair = isinstance(betas, tuple | list) and len(betas) == 2
        if not (is_pair and all(is_number(beta, 1) for beta in betas)):
            raise self._error(group, "betas", "two numbers from 0 to below 1")


class Signum(SignOptimizer):
    """Move each parameter by the learning rate, against the sign of its momentum.

    It is `Lion` with equal betas. With `synchronizer="majority_vote"` it sends one bit per value.
    Source: Bernstein et al., signSGD with majority vote (ICLR 2019).

    Args:
        params: Real parameters, or parameter groups.
        lr: The learning rate.
        momentum: The weight of the old momentum. With 0 this is signSGD.
        weight_decay: Decoupled, as in AdamW.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.Signum(model.parameters(), lr=3e-4)`
    """

    def __init__(
        self, params: ParamsT, lr: float = 1e-4, momentum: float = 0.9, weight_decay: float = 0.0
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})

    def _betas(self, group: Group) -> tuple[float, float]:
        return group["momentum"], group["momentum"]

    def _check_betas(self, group: Group) -> None:
        if not is_number(group["momentum"], 1):
            raise self._error(group, "momentum", "a number from 0 to below 1")
