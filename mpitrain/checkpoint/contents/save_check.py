"""Warns at a load of what a save of the same objects would refuse, perhaps hours later.

It encodes their state dicts as a save does, but copies no tensor and does not communicate.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.utils.data import IterableDataset, Sampler

from mpitrain.checkpoint.contents import dtensors, names, per_rank, rng
from mpitrain.checkpoint.contents.state import STATEFUL, checked_extra, state_of
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.checkpoint.format.rawbytes import check_plain
from mpitrain.checkpoint.format.tree import Tensors, encode
from mpitrain.errors import UsageError
from mpitrain.utils.optimizer_list import is_zero


def find_refusals(parts: Mapping[str, Any]) -> list[str]:
    """Return the error of each of these arguments that cannot be saved. Local; never raises."""
    items = {name: item for name, item in parts.items() if item is not None and name != "state"}
    items |= {f"state/{quoted(name)}": item for name, item in (parts["state"] or {}).items()}
    refusals = []
    for name in (*items, "rng"):
        try:
            _check(name, _read_state(name, items.get(name), parts["model"]))
        except UsageError as error:
            refusals.append(str(error))
        except Exception:  # it may have no state before the first step
            continue
    return refusals


def _read_state(name: str, item: Any, model: Any) -> Any:
    if name == "rng":
        return rng.capture()
    if name == "model":
        return names.model_state(item)
    if name == "optimizer":  # its state may be sharded, and is empty before the first step
        names.group_names(item, model)
        groups = (group.items() for group in item.param_groups)
        return [{k: x for k, x in group if k != "params" and not callable(x)} for group in groups]
    if name == "extra":
        return checked_extra(item)
    if hasattr(item, "state_dict") and not _is_passive(item):
        return None
    return state_of(name, item) if name in STATEFUL else per_rank.get_state(item)


def _is_passive(item: Any) -> bool:
    """Return False where reading the state may communicate, or start a loader's workers."""
    if hasattr(item, "full_state_dict") or hasattr(item, "follow_state") or is_zero(item):
        return False
    return not isinstance(item, Iterable) or isinstance(item, Module | IterableDataset | Sampler)


def _check(name: str, state: Any) -> None:
    if isinstance(state, dict):
        state = {key: value for key, value in state.items() if not is_lazy(value)}
    tensors = Tensors()
    encode(state, f"/{name}", tensors)
    for path, tensor in tensors.items():
        is_shard = name == "model" and dtensors.is_dtensor(tensor)
        check_plain(dtensors.local_tensor(tensor) if is_shard else tensor, path)
