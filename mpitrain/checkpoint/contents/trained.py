"""Names the tensors of a checkpoint in which a NaN means that training has diverged.

These are the trained parameters, and the state of their optimizers, compressors and synchronizers.
Buffers, frozen parameters and the program's other values may hold NaN on purpose. An infinity is
no divergence: a mask or a squared gradient may hold one.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, strided
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from mpitrain.checkpoint.contents import names, per_rank
from mpitrain.checkpoint.format.layout import quoted


def find_prefixes(parts: Mapping[str, Any], weights: Mapping[str, Any] | None) -> list[str]:
    """Return the paths at or below which a save of `parts` holds such tensors. Local.

    weights: The model's state dict, whose keys may be others than the names of its parameters.
    """
    model, optimizer, objects = parts["model"], parts["optimizer"], parts["state"]
    prefixes = []
    optimizers = [item for item in objects.values() if isinstance(item, Optimizer)]
    if optimizer is not None:
        prefixes += ["/optimizer", "/communication"]
    if weights is not None:
        inner = names.unwrapped(model)
        if optimizer is None:
            trained = _trainable(inner)
        else:
            trained = _optimized(inner, [optimizer, *optimizers])
        keys = [*_names(inner, trained), *_renamed(weights, inner, trained)]
        prefixes += [f"/model/{key}" for key in keys]
    for key, item in objects.items():
        path = f"/state/{quoted(key)}"
        if isinstance(item, Optimizer) or per_rank.is_collective(item):
            prefixes.append(path)
        elif isinstance(item, Module):
            prefixes += [f"{path}/{name}" for name in _names(item, _requiring_gradients(item))]
    return prefixes


def find_untrained(model: Module) -> set[str]:
    """Return the paths of a model's buffers and frozen parameters."""
    inner = names.unwrapped(model)
    keys = [*_names(inner, set(map(id, inner.parameters())) - _trainable(inner))]
    keys += [quoted(names.clean(name)) for name, _ in inner.named_buffers()]
    return {f"/model/{key}" for key in keys}


def _requiring_gradients(module: Module) -> set[int]:
    return {id(param) for param in module.parameters() if param.requires_grad}


def _trainable(model: Module) -> set[int]:
    """Return the ids of its parameters that count. A wholly frozen one is a copy, as for an EMA."""
    return _requiring_gradients(model) or set(map(id, model.parameters()))


def _optimized(model: Module, optimizers: list[Any]) -> set[int]:
    """Return the ids of the trained parameters. One with state may be frozen only in this step."""
    ids = _requiring_gradients(model)
    frozen = [param for param in model.parameters() if not param.requires_grad]
    for optimizer in optimizers if frozen else ():
        state = getattr(optimizer, "state", {})
        ids |= {id(param) for param in frozen if state.get(param)}
    return ids


def _names(module: Module, ids: set[int]) -> Iterator[str]:
    """Yield the names of these parameters, as in a path."""
    for name, param in module.named_parameters(remove_duplicate=False):
        if id(param) in ids:
            yield from map(quoted, dict.fromkeys((names.clean(name), name)))


def _renamed(weights: Mapping[str, Any], model: Module, ids: set[int]) -> list[str]:
    """Return the other keys under which `weights` holds these parameters."""
    known = names.parameter_names(model)
    if known <= weights.keys():
        return []
    others = {key: x for key, x in weights.items() if key not in known and _is_dense(x)}
    addresses = {x.data_ptr() for x in model.parameters() if id(x) in ids and _is_dense(x)}
    return [quoted(key) for key, tensor in others.items() if tensor.data_ptr() in addresses]


def _is_dense(value: Any) -> bool:
    return type(value) in (Tensor, Parameter) and value.layout == strided
