"""Converts an optimizer's settings for dense training into those for rounds of a few steps.

The outer momentum replaces most of the optimizer's own, and makes a steady update GAIN times as
long. The converted values are in the parameter groups only while the optimizer computes an update,
so schedulers, logs and checkpoints see the program's own.
"""

from collections.abc import Callable
from math import sqrt
from typing import Any

import torch
from torch.optim import SGD, Adam, AdamW, Muon

from mpitrain.errors import UsageError
from mpitrain.utils.optimizer_list import check_not_zero, state_holders
from mpitrain.utils.user_code import warn

OUTER_MOMENTUM = 0.75
GAIN = 1 / (1 - OUTER_MOMENTUM)
INNER_MOMENTUM = 0.1
MUON_MOMENTUM = 0.8  # with less, Muon orthogonalizes mostly noise
MAX_REPLICAS = 8  # beyond this, a higher rate loses more by drift than it gains
Group = dict[str, Any]


def update_rule(optimizer: Any) -> str | None:
    """Return "sgd", "adam", "adamw" or "muon" for these optimizers of torch, and else None."""
    rules = (SGD, "sgd"), (AdamW, "adamw"), (Adam, "adam"), (Muon, "muon")
    return next((rule for cls, rule in rules if isinstance(optimizer, cls)), None)


def check_known(optimizer: Any, method: str = "OneBitDiLoCo") -> None:
    check_not_zero(optimizer)  # the advice below would not help
    for member in state_holders(optimizer):
        if update_rule(member) is None:
            raise UsageError(
                f"{method} converts the settings of torch's SGD, Adam, AdamW and Muon, but not "
                f"of {type(member).__name__}. For another package's AdamW, pass "
                "mt.LeanDiLoCo(adjust_optimizer='adamw'), or 'adam' if its weight decay is added "
                f"to the gradient. Otherwise pass mt.{method}(adjust_optimizer=False), and "
                f"set its momentum or first beta to at most {INNER_MOMENTUM}. If it normalizes "
                "gradients like Adam, halve its learning rate and any decoupled weight decay; "
                f"otherwise lower the rate until a steady gradient moves it 1/{GAIN:g} as far"
            )


def convert(optimizer: Any, group: Group, replicas: int) -> Group:
    """Return the values of `OneBitDiLoCo`, which assumes that noise dominates the gradients."""
    rule = update_rule(optimizer)
    noise = 1.0 if rule == "sgd" else sqrt(min(replicas, MAX_REPLICAS))
    max_beta = MUON_MOMENTUM if rule == "muon" else INNER_MOMENTUM
    return converted_values(rule, group, noise, noise / GAIN, max_beta)


def converted_values(
    rule: str | None, group: Group, noise: float, rate: float, max_beta: float
) -> Group:
    """Return the values that replace those of one parameter group.

    With them, a steady gradient moves the weights `rate` times as far as before. The outer step
    must multiply that by `noise / rate`, for Adam and Muon divide by the size of one replica's
    gradient, which is `noise` times that of the mean. `max_beta` limits the momentum of these two.
    """
    if rule == "sgd":
        momentum = min(group["momentum"], INNER_MOMENTUM)
        factor = (1 - momentum) / (1 - group["momentum"]) * rate
        return {"lr": group["lr"] * factor, "momentum": momentum}
    values = {"lr": group["lr"] * rate}
    if rule == "muon":
        values["momentum"] = min(group["momentum"], max_beta)
    else:
        first, *others = group["betas"]
        is_tensor = isinstance(first, torch.Tensor)
        first = first.clamp(max=max_beta) if is_tensor else min(first, max_beta)
        values["betas"] = first, *others
    is_decoupled = rule in ("adamw", "muon") or group.get("decoupled_weight_decay")
    if is_decoupled and "weight_decay" in group:
        values["weight_decay"] = group["weight_decay"] / noise  # it decays as fast as before
    return values


class InnerSettings:
    """Applies convert(member, group) to `optimizer`, or to each of a list, until `restore`.

    No method communicates.
    """

    def __init__(self, optimizer: Any, convert: Callable[[Any, Group], Group]) -> None:
        self._members, self._convert = state_holders(optimizer), convert
        self._replaced: list[tuple[Group, str, Any, Any]] = []  # with the key, old and new value

    def begin(self, closure: Any) -> Any:
        """Convert the settings now, or after `closure` has run; return the closure to step with."""
        self.restore()  # the last step may have raised

        def then_apply(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            self._apply()
            return loss

        if closure is not None:  # in Lightning it holds the whole training step
            return then_apply
        self._apply()
        return None

    def _apply(self) -> None:
        self.restore()
        for member in self._members:
            for group in member.param_groups:
                for key, value in self._convert(member, group).items():
                    self._replaced.append((group, key, group[key], value))
                    group[key] = value

    def restore(self, after_update: bool = False) -> None:
        """Put back the program's values, except where it has set others since a step raised."""
        while self._replaced:
            group, key, old, new = self._replaced.pop()
            if group[key] is new:
                group[key] = old
            elif after_update:  # a scheduler would have computed it from the converted value
                raise UsageError(
                    f"{key} was set during optimizer.step(), while the synchronizer had converted "
                    "it: set it between steps, and not in a step hook"
                )
            else:
                warn(
                    f"{key} was set after a step had raised, while the synchronizer had converted "
                    f"it: if a scheduler built on that, set it again; your last value was {old}"
                )
