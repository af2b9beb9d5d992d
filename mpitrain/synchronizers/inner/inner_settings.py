"""Converts an optimizer's settings for dense training into those for `OneBitDiLoCo`.

The outer momentum replaces most of the optimizer's own, and makes a steady update GAIN times as
long. The converted values are in the parameter groups only while the optimizer computes an update,
so schedulers, logs and checkpoints see the program's own.
"""

from math import sqrt
from typing import Any
from weakref import WeakSet

import torch
from torch.optim import SGD, Adam, AdamW

from mpitrain.errors import ResultWarning, UsageError
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import check_not_zero, state_holders
from mpitrain.utils.user_code import warn

OUTER_MOMENTUM = 0.75
GAIN = 1 / (1 - OUTER_MOMENTUM)
INNER_MOMENTUM = 0.1
MUON_MOMENTUM = 0.8  # with less, Muon orthogonalizes mostly noise
MAX_REPLICAS = 8  # beyond this, a higher rate loses more by drift than it gains
Muon = getattr(torch.optim, "Muon", ())  # since torch 2.9
Group = dict[str, Any]
logger = get_logger(__name__)
_announced: WeakSet[Any] = WeakSet()  # optimizers


def check_known(optimizer: Any) -> None:
    check_not_zero(optimizer)  # the advice below would not help
    for member in state_holders(optimizer):
        if not isinstance(member, (SGD, Adam, AdamW, Muon)):
            raise UsageError(
                "OneBitDiLoCo converts the settings of torch's SGD, Adam, AdamW and Muon, but not "
                f"of {type(member).__name__}. Pass mt.OneBitDiLoCo(adjust_optimizer=False), and "
                f"set its momentum or first beta to at most {INNER_MOMENTUM}. If it normalizes "
                "gradients like Adam, halve its learning rate and any decoupled weight decay; "
                f"otherwise lower the rate until a steady gradient moves it 1/{GAIN:g} as far"
            )


def convert(optimizer: Any, group: Group, replicas: int) -> Group:
    """Return the values that replace those of one parameter group."""
    if isinstance(optimizer, SGD):  # a steady gradient moves the weights as far as before
        momentum = min(group["momentum"], INNER_MOMENTUM)
        factor = (1 - momentum) / (1 - group["momentum"]) / GAIN
        return {"lr": group["lr"] * factor, "momentum": momentum}
    # These divide by the size of one replica's gradient, whose noise exceeds that of the mean.
    noise = sqrt(min(replicas, MAX_REPLICAS))
    values = {"lr": group["lr"] * (noise / GAIN)}
    if isinstance(optimizer, Muon):
        values["momentum"] = min(group["momentum"], MUON_MOMENTUM)
    else:
        first, second = group["betas"]
        is_tensor = isinstance(first, torch.Tensor)
        first = first.clamp(max=INNER_MOMENTUM) if is_tensor else min(first, INNER_MOMENTUM)
        values["betas"] = first, second
    if isinstance(optimizer, (AdamW, Muon)) or group.get("decoupled_weight_decay"):
        values["weight_decay"] = group["weight_decay"] / noise  # it decays as fast as before
    return values


class InnerSettings:
    """Applies `convert` to `optimizer`, which may be an `OptimizerList`, until `restore`. Local."""

    def __init__(self, optimizer: Any, replicas: int, announces: bool) -> None:
        self._members, self._replicas = state_holders(optimizer), replicas
        self._replaced: list[tuple[Group, str, Any, Any]] = []  # with the key, old and new value
        for member in self._members:
            if announces and member not in _announced:
                _announced.add(member)
                self._announce(member)

    def _announce(self, member: Any) -> None:
        factors = {"lr": 1.0, "weight_decay": 1.0}
        values = convert(member, member.param_groups[0] | factors, self._replicas)
        changes = [
            f"{value:.3g} times its {key}" if key in factors else f"{key}={value}"
            for key, value in values.items()
        ]
        logger.warning(
            f"mpitrain: OneBitDiLoCo steps {type(member).__name__} with {', '.join(changes)}; "
            "keep the settings that you tuned for dense training"
        )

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
                for key, value in convert(member, group, self._replicas).items():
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
                    f"{key} was set during optimizer.step(), while OneBitDiLoCo had converted it: "
                    "set it between steps, and not in a step hook"
                )
            else:
                warn(
                    f"{key} was set after a step had raised, while OneBitDiLoCo had converted it: "
                    f"if a scheduler built on that, set it again; your last value was {old}",
                    ResultWarning,
                )
