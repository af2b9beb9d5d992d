"""Names the tensors of a checkpoint in which a NaN means that training has diverged.

These are the trained parameters, and the state of their optimizers, compressors and synchronizers.
Buffers, frozen parameters and the program's other values may hold NaN on purpose. An infinity is
no divergence: a mask or a squared gradient may hold one.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer

from mpitrain.checkpoint.contents import names, per_rank
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.utils.optimizer_list import parameters_of


def find_prefixes(parts: Mapping[str, Any]) -> list[str]:
    """Return the paths at or below which a save of `parts` holds such tensors. Local."""
    model, optimizer, objects = parts["model"], parts["optimizer"], parts["state"]
    prefixes = []
    optimizers = [item for item in objects.values() if isinstance(item, Optimizer)]
    if optimizer is not None:
        prefixes += ["/optimizer", "/communication"]
    if model is not None:
        owned = None if optimizer is None else _optimized([optimizer, *optimizers])
        prefixes += [f"/model/{name}" for name in _names(names.unwrapped(model), owned)]
    for key, item in objects.items():
        path = f"/state/{quoted(key)}"
        if isinstance(item, Optimizer) or per_rank.is_collective(item):
            prefixes.append(path)
        elif isinstance(item, Module):
            prefixes += [f"{path}/{name}" for name in _names(item, None)]
    return prefixes


def find_untrained(model: Module) -> set[str]:
    """Return the paths of a model's buffers and frozen parameters."""
    inner = names.unwrapped(model)
    tensors = *inner.named_parameters(remove_duplicate=False), *inner.named_buffers()
    return {f"/model/{quoted(names.clean(name))}" for name, x in tensors if not x.requires_grad}


def _optimized(optimizers: list[Any]) -> set[int]:
    """Return the ids of the trained parameters. One with state may be frozen only in this step."""
    ids = set()
    for optimizer in optimizers:
        state = getattr(optimizer, "state", {})
        ids |= {id(x) for x in parameters_of(optimizer) if x.requires_grad or state.get(x)}
    return ids


def _names(module: Module, ids: set[int] | None) -> Iterator[str]:
    """Yield the names of these parameters, or of all that require gradients, as in a path."""
    for name, param in module.named_parameters(remove_duplicate=False):
        if param.requires_grad if ids is None else id(param) in ids:
            yield from map(quoted, dict.fromkeys((names.clean(name), name)))
