"""Divides the factor that a group's steps need between its learning rate and the outer step."""

from typing import Any, NamedTuple

from torch import Tensor

from mpitrain.synchronizers.inner.inner_settings import GAIN, Group, converted_values, update_rule
from mpitrain.synchronizers.lean.noise import NoiseEstimate
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.dtensors import is_dtensor, shard_of
from mpitrain.utils.optimizer_list import parameters_of, state_holders
from mpitrain.utils.subclasses import address_of

MAX_INNER_GAIN = 2.0  # with a higher rate, the replicas drift too far apart within a round


class Gains(NamedTuple):
    total: float
    inner: float  # the part that the learning rate supplies


class LeanSettings:
    """For the optimizers of `tools`, with the argument `adjust_optimizer` of `LeanDiLoCo`."""

    def __init__(self, tools: Tools, noise: NoiseEstimate, adjust_optimizer: bool | str) -> None:
        self._members = state_holders(tools.optimizer) if adjust_optimizer else []
        self._stated_rule = adjust_optimizer if isinstance(adjust_optimizer, str) else None
        self._noise, self._indices = noise, _indices_by_id(tools)

    def convert(self, optimizer: Any, group: Group) -> Group:
        """Return the values that replace those of `group` in one update."""
        rule = self._rule_of(optimizer)
        return converted_values(rule, group, *self._gains(rule, group))

    def outer_rates(self) -> dict[int, float]:
        """Return the learning rate of the outer step, by the index in `Tools.params`."""
        rates = {}
        for member in self._members:
            for group in member.param_groups:
                total, inner = self._gains(self._rule_of(member), group)
                rates |= dict.fromkeys(self._indices_of(group), total / inner)
        return rates

    def adam_states(self) -> dict[int, dict[str, Any]]:
        """Return the state of each parameter that an Adam trains, by its index. It may be empty."""
        return {
            self._indices[id(param)]: member.state.get(param, {})
            for member in self._members
            if self._rule_of(member) in ("adam", "adamw")
            for param in parameters_of(member)
            if id(param) in self._indices
        }

    def _rule_of(self, optimizer: Any) -> str | None:
        return update_rule(optimizer) or self._stated_rule

    def _gains(self, rule: str | None, group: Group) -> Gains:
        total = 1.0 if rule == "sgd" else self._noise.ratio
        if any(map(_rounds_updates, group["params"])):
            return Gains(total, GAIN)  # the dense rate: a lower one would be rounded away
        return Gains(total, min(total, MAX_INNER_GAIN))

    def _indices_of(self, group: Group) -> list[int]:
        return [self._indices[id(param)] for param in group["params"] if id(param) in self._indices]


def _rounds_updates(param: Tensor) -> bool:
    return param.requires_grad and param.dtype.itemsize == 2


def _indices_by_id(tools: Tools) -> dict[int, int]:
    """Return the index in `tools.params` of the optimizer's parameters, which may be DTensors."""
    by_id = {id(param): index for index, param in enumerate(tools.params)}
    by_address = {address_of(param): i for i, param in enumerate(tools.params) if param.numel()}
    indices = {}
    for param in parameters_of(tools.optimizer):
        shard = shard_of(param)
        if id(param) in by_id:
            indices[id(param)] = by_id[id(param)]
        elif is_dtensor(param) and shard.numel() and address_of(shard) in by_address:
            indices[id(param)] = by_address[address_of(shard)]
    return indices
