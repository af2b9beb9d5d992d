"""Adds the methods that are registered on a DDP or FSDP2 model to what is saved and loaded.

A method is stored like any object of `state`. It goes with the optimizer: saving it ends a round of
local steps, which a save of the weights alone does only if it would otherwise mix the shards of
different replicas.
"""

from collections.abc import Mapping
from itertools import count
from typing import Any

from torch.optim import Optimizer

from mpitrain.checkpoint.contents import dtensors, names
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.utils import registered_methods
from mpitrain.utils.checkpointable import checkpointable, traits_of


def for_save(parts: Mapping[str, Any], ranks: int) -> dict[str, Any]:
    """Return the argument `state` with the methods that the program has not passed."""
    methods = _find_omitted(parts, ranks)
    if not _has_optimizer(parts):
        is_sharded = bool(methods) and dtensors.is_sharded(parts["model"])
        methods = [x for x in methods if is_sharded and traits_of(x).is_within_round]
    keys = (f"method[{number}]" if number else "method" for number in count())
    free = (key for key in keys if key not in parts["state"])
    return {**parts["state"], **dict(zip(free, methods, strict=False))}


def for_load(parts: Mapping[str, Any], ranks: int, reader: Reader) -> dict[str, Any]:
    """Return the same, under the file's keys. A method that the file lacks starts empty."""
    methods = _find_omitted(parts, ranks) if _has_optimizer(parts) else []
    keys = [key for key in reader.method_keys() if key not in parts["state"]] if methods else []
    return {**parts["state"], **dict(zip(keys, methods, strict=False))}


def need_other_ranks(parts: Mapping[str, Any], ranks: int) -> bool:
    """Return whether these parts have a method whose state all of so many ranks must save."""
    methods = _find_omitted(parts, ranks) if _has_optimizer(parts) else []
    return any(each.has_state and each.ranks > 1 for each in map(traits_of, methods))


def _has_optimizer(parts: Mapping[str, Any]) -> bool:
    in_state = any(isinstance(item, Optimizer) for item in parts["state"].values())
    return in_state or parts["optimizer"] is not None


def _find_omitted(parts: Mapping[str, Any], ranks: int) -> list[Any]:
    """Return the model's methods that are not in `state`, and that so many ranks can save."""
    if parts["model"] is None:
        return []
    passed = [*parts["state"].values(), *map(checkpointable, parts["state"].values())]
    methods = registered_methods.find(names.unwrapped(parts["model"]).parameters())
    omitted = [method for method in methods if not any(method is item for item in passed)]
    return [method for method in omitted if traits_of(method).ranks <= ranks]
