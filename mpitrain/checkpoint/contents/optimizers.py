"""Lets a checkpoint store several optimizers, or a ZeroRedundancyOptimizer, as one plain one."""

from collections.abc import Iterable
from typing import Any

from mpitrain.checkpoint.contents.zero import zero_state_dict
from mpitrain.errors import UsageError
from mpitrain.utils.checkpointable import (
    Checkpointable,
    CheckpointTraits,
    CommunicationState,
    StateDict,
    checkpointable,
    has_full_state,
    is_optimizer,
    local_state,
    traits_of,
)
from mpitrain.utils.optimizer_list import OptimizerList, is_zero, parameters_of


def whole_state_dict(optimizer: Any) -> StateDict:
    """Return torch's state dict with the state of all parameters. Collective if it is sharded."""
    if is_zero(optimizer):
        return zero_state_dict(optimizer)
    state = optimizer.full_state_dict() if has_full_state(optimizer) else local_state(optimizer)
    if not (isinstance(state, dict) and {"state", "param_groups"} <= state.keys()):
        raise UsageError(
            f"optimizer={optimizer!r:.60} has no state dict like torch's: give a torch optimizer, "
            "or a list of them"
        )
    return state


class SavedOptimizers(OptimizerList, Checkpointable):
    """A list of optimizers as one. The communication plans are stored by position in the list."""

    def __init__(self, members: Iterable[Any]) -> None:
        OptimizerList.__init__(self, members)
        if not self.members or not all(map(is_optimizer, self.members)):
            raise UsageError(f"optimizer={self.members!r:.60}: give a list of torch optimizers")
        count = sum(len(set(parameters_of(each))) for each in self.members)
        if shared := count - len(set(parameters_of(self))):
            raise UsageError(
                f"the optimizers share {shared} parameters, whose state is stored by name: pass "
                "one of them in state=, as in state={'second': optimizer}"
            )

    def __checkpoint__(self) -> Checkpointable:
        return self

    def checkpoint_traits(self) -> CheckpointTraits:
        asynchronous = any(traits_of(member).asynchronous for member in self.members)
        return CheckpointTraits(communicates=True, asynchronous=asynchronous)

    def finish_updates(self) -> None:
        for member in self.members:
            checkpointable(member).finish_updates()

    def pin_buckets(self) -> None:
        for member in self._distributed().values():
            member.pin_buckets()

    def full_state_dict(self) -> StateDict:
        """Return one state dict, in which a parameter is (the member's number, its own number)."""
        state, groups = {}, []
        for number, own in enumerate(map(whole_state_dict, self.members)):
            state.update({(number, key): slots for key, slots in own["state"].items()})
            for group in own["param_groups"]:
                groups.append({**group, "params": [(number, key) for key in group["params"]]})
        return {"state": state, "param_groups": groups}

    def load_state_dict(self, saved: StateDict) -> None:
        remaining = iter(saved["param_groups"])
        for member in self.members:
            groups = [next(remaining) for _ in member.param_groups]
            keys = [key for group in groups for key in group["params"]]
            numbers = {key: number for number, key in enumerate(keys)}
            state = {numbers[key]: saved["state"][key] for key in keys if key in saved["state"]}
            groups = [{**x, "params": [numbers[key] for key in x["params"]]} for x in groups]
            member.load_state_dict({"state": state, "param_groups": groups})

    def communication_state(self) -> CommunicationState:
        plans = {key: x.communication_state()["plan"] for key, x in self._distributed().items()}
        return {"plan": plans, "rows": {}}

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        dropped = []
        for number, plan in state["plan"].items():
            if member := self._distributed().get(number):
                dropped += member.load_communication_state({"plan": plan, "rows": {}})
            elif any(plan["method"]["kept"].values()):
                dropped.append(f"the compressor and synchronizer state of optimizer {number}")
        return dropped

    def _distributed(self) -> dict[str, Checkpointable]:
        return {
            str(number): checkpointable(member)
            for number, member in enumerate(self.members)
            if traits_of(member).communicates
        }
