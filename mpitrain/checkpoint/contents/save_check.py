"""Finds at a load what a save of the same objects would refuse, perhaps hours later.

It encodes their state as a save does, but copies no tensor and does not communicate.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.checkpoint.contents import names
from mpitrain.checkpoint.contents.state import STATEFUL, state_of
from mpitrain.checkpoint.format.rawbytes import check_plain
from mpitrain.checkpoint.format.tree import Tensors, encode
from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import shard_of


def find_refusals(parts: Mapping[str, Any]) -> Iterator[UsageError]:
    """Yield the error of each of these arguments that cannot be saved. Local; never raises."""
    items = {name: item for name, item in parts.items() if item is not None and name != "state"}
    items |= {f"state/{name}": item for name, item in (parts["state"] or {}).items()}
    for name, item in items.items():
        try:
            state, tensors = _read_state(name, item, parts["model"]), Tensors()
            encode(state, f"/{name}", tensors)
            for path, tensor in tensors.items():
                check_plain(shard_of(tensor) if name == "model" else tensor, path)
        except UsageError as error:
            yield error
        except Exception:  # it may be lazy, or have no state before the first step
            continue


def _read_state(name: str, item: Any, model: Any) -> Any:
    if name == "model":
        return names.model_state(item)
    if name == "optimizer":  # its state may be sharded, and is empty before the first step
        names.group_names(item, model)
        options = (pair for group in item.param_groups for pair in group.items())
        return {key: x for key, x in options if key != "params" and not callable(x)}
    if not hasattr(item, "state_dict"):
        return state_of(name, item) if name in STATEFUL else dict(item)
    # That of another object may communicate, start a loader, or step a new optimizer as DCP does.
    return item.state_dict() if isinstance(item, Module | LRScheduler) else {}
