"""Structure: whether a step of an optimizer can be seen as a function of groups, state and tensors.

Where it cannot, no trial on copies (`proof`) says anything about the real thing: an optimizer that
holds parameters, other optimizers or their ids beside its groups, or that programs call to change
all parameters (the `train()` and `eval()` of schedule-free ones).
"""

import inspect
from collections.abc import Iterable
from types import CodeType, FunctionType
from typing import Any

import torch
from torch.optim import Optimizer

_PLAIN = (bool, float, complex, str, bytes, type(None), type, torch.dtype, torch.device)
_TORCH = {"param_groups", "state", "defaults"}


def objection(optimizer: Optimizer) -> str | None:
    """Return why `optimizer` cannot be taken apart, None if nothing speaks against it. Local."""
    params = [p for group in optimizer.param_groups for p in group["params"]]
    ids = set(map(id, params))
    for name, value in own_attributes(optimizer).items():
        if not _plain(value, ids):
            return f"holds more than numbers in its attribute {name!r}"
    for number, group in enumerate(optimizer.param_groups):
        for key, value in group.items():
            if key != "params" and not _plain(value, ids):
                return f"holds more than numbers in {key!r} of parameter group {number}"
    if type(optimizer).state_dict is not Optimizer.state_dict:
        return "has a state_dict() of its own"
    called = sorted(_for_programs(type(optimizer)))
    if called:
        return f"has methods that may change all parameters: {', '.join(called)}"
    if meet(places_of(params)):
        return "has parameters that share memory"
    return None


def places_of(params: Iterable[torch.Tensor]) -> list[int]:
    """Return where in memory each parameter begins; 0 where it has no elements. Local."""
    return [param.data_ptr() for param in params]


def meet(places: list[int]) -> bool:
    """Say whether two parameters begin at the same place, and share memory. Pure."""
    return len(set(filter(None, places))) < len(list(filter(None, places)))


def own_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return the attributes that are not every torch optimizer's."""
    return {
        name: value
        for name, value in vars(optimizer).items()
        if name not in _TORCH
        and not name.startswith("_optimizer_")
        and not getattr(value, "_wrapped_by_lr_sched", False)
    }


def _plain(value: Any, ids: set[int]) -> bool:
    """Say whether `value` is data that can be copied, and no parameter or the id of one."""
    if isinstance(value, _PLAIN):
        return True
    if isinstance(value, int):
        return value not in ids
    if isinstance(value, dict):
        return all(_plain(key, ids) and _plain(item, ids) for key, item in value.items())
    if isinstance(value, (list, tuple, set, frozenset)):
        return all(_plain(item, ids) for item in value)
    if isinstance(value, FunctionType):
        return all(_plain(cell.cell_contents, ids) for cell in value.__closure__ or ())
    return type(value) is torch.Tensor and id(value) not in ids


def _for_programs(kind: type) -> set[str]:
    """Return the public methods of `kind` that reach its state and that its own do not call."""
    uses: dict[str, set[str]] = {}
    for part in kind.__mro__[: kind.__mro__.index(Optimizer)]:
        if part.__module__.startswith("torch.optim."):
            continue  # what these have is known: Adagrad can share its state with other processes
        for name, value in vars(part).items():
            if isinstance(value, FunctionType):
                uses.setdefault(name, set()).update(_names(inspect.unwrap(value).__code__))
    reach = {"state", "param_groups"}
    for _ in uses:  # what calls something that reaches them does, too
        reach |= {name for name, names in uses.items() if names & reach}
    return {
        name
        for name in uses
        if name in reach
        and not name.startswith("_")
        and not hasattr(Optimizer, name)
        and not any(name in names for names in uses.values())
    }


def _names(code: CodeType) -> set[str]:
    inner = [_names(const) for const in code.co_consts if isinstance(const, CodeType)]
    return set(code.co_names).union(*inner)
