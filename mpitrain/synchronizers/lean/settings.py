"""Converts the optimizer's settings for `LeanDiLoCo`, and finds the outer gain that fits them."""

from typing import Any

from torch import Tensor

from mpitrain.synchronizers.inner.inner_settings import GAIN, Group, converted_values, update_rule
from mpitrain.synchronizers.lean.noise import NoiseEstimate
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.dtensors import is_dtensor, shard_of
from mpitrain.utils.optimizer_list import parameters_of, state_holders
from mpitrain.utils.subclasses import address_of

ADAMS = "adam", "adamw"
OUTER_MOMENTUM = 0.8
BASE_RATE = 1 - OUTER_MOMENTUM  # of the dense one; the outer momentum supplies the rest
MAX_RATE = 2 * BASE_RATE  # with more, the replicas drift too far apart within a round
MAX_BETA = 0.3  # Adam's first; with 0.1, high rates are less stable
# Muon orthogonalizes its momentum, so it must average the gradients itself, before the outer step.
MUON_MOMENTUM = 0.85
MUON_OUTER_MOMENTUM = 0.6
MUON_RATE = 1.5  # of the dense one; from 1.2 to 2 it learns about as much
FEW_REPLICAS = 4  # with more, each sees so little of the batch that its second moments need longer
MANY_REPLICAS = 32  # the most with which that was measured
UNCONVERTED_GAIN = BASE_RATE * GAIN  # settings that were converted for `OneBitDiLoCo` still fit


class LeanSettings:
    """For the optimizers of `tools`, with the argument `adjust_optimizer` of `LeanDiLoCo`."""

    def __init__(self, tools: Tools, noise: NoiseEstimate, adjust_optimizer: bool | str) -> None:
        self._members = state_holders(tools.optimizer) if adjust_optimizer else []
        self._stated_rule = adjust_optimizer if isinstance(adjust_optimizer, str) else None
        self._noise, self._indices = noise, _indices_by_id(tools)
        self._trained: set[int] = set()  # the ids of the 16-bit parameters that have trained

    def convert(self, optimizer: Any, group: Group) -> Group:
        """Return the values that replace those of `group` in one update."""
        rule = self._rule_of(optimizer)
        noise = 1.0 if rule == "sgd" else self._noise.ratio
        max_beta = MUON_MOMENTUM if rule == "muon" else MAX_BETA
        values = converted_values(rule, group, noise, self._rate(optimizer, group), max_beta)
        replicas = min(self._noise.replicas, MANY_REPLICAS)
        if replicas > FEW_REPLICAS and self._has_wide_moments(optimizer, group):
            first, second = values["betas"]
            values["betas"] = first, second ** (FEW_REPLICAS / replicas)
        lr = values["lr"]
        if update_rule(optimizer) is None and isinstance(lr, Tensor) and "weight_decay" in values:
            # torchao would compile its step anew for each round's float.
            values["weight_decay"] = lr.new_ones(()) * values["weight_decay"]
        return values

    def outer_gains(self) -> dict[int, float]:
        """Return the factor of each parameter's mean delta, by its index in `Tools.params`."""
        gains: dict[int, float] = {}
        for member in self._members:
            rule = self._rule_of(member)
            noise = 1.0 if rule == "sgd" else self._noise.latest_ratio
            share = 1 - MUON_OUTER_MOMENTUM if rule == "muon" else BASE_RATE
            for group in member.param_groups:
                gain = noise * share / self._rate(member, group)
                gains |= dict.fromkeys(self._indices_of(group), gain)
        return gains

    def muon_indices(self) -> set[int]:
        """Return the indices of the parameters that a converted Muon trains."""
        muons = (member for member in self._members if self._rule_of(member) == "muon")
        return {i for muon in muons for group in muon.param_groups for i in self._indices_of(group)}

    def adam_states(self) -> dict[int, dict[str, Any]]:
        """Return the state of each parameter that an Adam trains, by its index. It may be empty."""
        return {
            self._indices[id(param)]: member.state.get(param, {})
            for member in self._members
            if self._rule_of(member) in ADAMS
            for param in parameters_of(member)
            if id(param) in self._indices
        }

    def _rule_of(self, optimizer: Any) -> str | None:
        return update_rule(optimizer) or self._stated_rule

    def _rate(self, optimizer: Any, group: Group) -> float:
        """Return the length of this round's steps, as a share of those in dense training."""
        rule = self._rule_of(optimizer)
        if rule == "muon":
            return MUON_RATE
        if self._has_trained_16_bits(optimizer, group):
            return 1.0  # shorter ones would be rounded away
        return BASE_RATE if rule == "sgd" else min(BASE_RATE * self._noise.ratio, MAX_RATE)

    def _has_trained_16_bits(self, optimizer: Any, group: Group) -> bool:
        """Freezing does not change the answer, or the outer gain would not fit the round's rate.

        After a resume, the optimizer's state tells which frozen parameters have trained.
        """
        narrow = [param for param in group["params"] if param.dtype.itemsize == 2]
        self._trained.update(id(x) for x in narrow if x.requires_grad or optimizer.state.get(x))
        return any(id(param) in self._trained for param in narrow)

    def _has_wide_moments(self, optimizer: Any, group: Group) -> bool:
        """Moments of 16 or 8 bits would round the updates of a longer average away."""
        return update_rule(optimizer) in ADAMS and not self._has_trained_16_bits(optimizer, group)

    def _indices_of(self, group: Group) -> list[int]:
        return [self._indices[id(param)] for param in group["params"] if id(param) in self._indices]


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
