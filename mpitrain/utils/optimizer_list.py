"""Presents the optimizers of one model, such as Muon and AdamW, as a single one."""

import sys
from collections.abc import Iterable, ValuesView
from typing import Any

from mpitrain.errors import UsageError

LISTS = list, tuple, dict, ValuesView
SAVE_PER_RANK = (
    "if the optimizer divides its state among the ranks, pass it to mt.Checkpoints as "
    "state={'optimizer': optimizer}, which saves that of each rank"
)


class OptimizerList:
    """A read-only view of the parameter groups and the state of all `members`."""

    def __init__(self, members: Iterable[Any]) -> None:
        self.members = list(members)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> dict[Any, Any]:
        return {param: slots for member in self.members for param, slots in member.state.items()}


def members_of(optimizer: Any) -> list[Any]:
    """Return the optimizers in a list, tuple, dict or `OptimizerList`, or else [optimizer]."""
    if isinstance(optimizer, OptimizerList):
        return optimizer.members
    if hasattr(optimizer, "param_groups") or not isinstance(optimizer, LISTS):
        return [optimizer]
    return list(optimizer.values() if isinstance(optimizer, dict) else optimizer)


def state_holders(optimizer: Any) -> list[Any]:
    """Return `members_of`, with a container such as torchtitan's replaced by its `optimizers`."""
    holders = []
    for member in members_of(optimizer):
        inner = members_of(getattr(member, "optimizers", None) or member)
        holders += inner if all(hasattr(each, "param_groups") for each in inner) else [member]
    return holders


def parameters_of(optimizer: Any) -> list[Any]:
    """Return the parameters in the order in which a state dict numbers them."""
    return [param for group in optimizer.param_groups for param in group["params"]]


def is_zero(optimizer: Any) -> bool:
    """Return whether it is torch's ZeroRedundancyOptimizer, whose `optim` has this rank's shard."""
    module = sys.modules.get("torch.distributed.optim")  # slow to import
    is_instance = module is not None and isinstance(optimizer, module.ZeroRedundancyOptimizer)
    return is_instance and hasattr(getattr(optimizer, "optim", None), "param_groups")


def check_not_zero(optimizer: Any, replica_size: int = 0) -> None:
    """Raise UsageError for a ZeroRedundancyOptimizer, unless it spans at most `replica_size` ranks.

    Those are the ranks that average their gradients in every step.
    """
    for member in state_holders(optimizer):
        if not hasattr(member, "consolidate_state_dict"):  # of torch's class, and FairScale's
            continue
        if getattr(member, "world_size", 1) > replica_size:
            raise UsageError(
                "ZeroRedundancyOptimizer broadcasts parameters in every step, so ranks cannot take "
                "local steps: use a plain torch optimizer"
            )


def has_known_step(item: Any) -> bool:
    """Return whether an optimizer or scheduler takes its `step` from torch or mpitrain."""
    module = getattr(getattr(type(item), "step", None), "__module__", None) or ""
    return module.startswith(("torch.", "mpitrain."))
