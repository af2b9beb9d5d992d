"""Names the tensors of a checkpoint in which a NaN means that training has diverged.

These are the trained parameters, and the state of their optimizers, compressors and synchronizers.
Buffers, frozen parameters and the program's other values may hold NaN on purpose. An infinity is
no divergence: a mask or a squared gradient may hold one.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor, strided
from torch.nn import Module, Parameter
from torch.optim import Optimizer

from mpitrain.checkpoint.contents import names
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.utils.checkpointable import is_collective, optimizer_slots

Named = dict[str, Parameter]


def find_prefixes(parts: Parts, weights: Mapping[str, Any] | None) -> list[str]:
    """Return the paths at or below which a save of `parts` holds such tensors. Local.

    weights: The model's state dict, whose keys may be others than the names of its parameters.
    """
    model, optimizer, objects = parts.model, parts.optimizer, parts.state
    prefixes = []
    optimizers = [item for item in objects.values() if isinstance(item, Optimizer)]
    if optimizer is not None:
        prefixes += ["/optimizer", "/communication"]
    if weights is not None:
        named = _named(names.unwrapped(model))
        if optimizer is None:
            trained = _trainable(named)
        else:
            trained = _optimized(named, [optimizer, *optimizers])
        prefixes += [f"/model/{quoted(key)}" for key in _keys(trained, weights)]
    for key, item in objects.items():
        path = f"/state/{quoted(key)}"
        if isinstance(item, Optimizer) or is_collective(item):
            prefixes.append(path)
        elif isinstance(item, Module):
            prefixes += [
                f"{path}/{quoted(key)}"
                for name, param in item.named_parameters(remove_duplicate=False)
                for key in dict.fromkeys((name, names.clean(name)))  # a wrapper may drop its prefix
                if param.requires_grad
            ]
    return prefixes


def find_untrained(model: Module) -> set[str]:
    """Return the paths of a model's buffers and frozen parameters."""
    inner = names.unwrapped(model)
    named = _named(inner)
    keys = named.keys() - _trainable(named).keys()
    keys |= {names.clean(name) for name, _ in inner.named_buffers()}
    return {f"/model/{quoted(key)}" for key in keys}


def _named(model: Module) -> Named:
    return {names.clean(name): x for name, x in model.named_parameters(remove_duplicate=False)}


def _trainable(named: Named) -> Named:
    """Return the parameters that count. A wholly frozen model is a copy, as for an EMA."""
    return {name: param for name, param in named.items() if param.requires_grad} or named


def _optimized(named: Named, optimizers: list[Any]) -> Named:
    """Return the trained parameters. One with state may be frozen only in this step."""
    states = [optimizer_slots(optimizer) for optimizer in optimizers]
    return {
        name: param
        for name, param in named.items()
        if param.requires_grad or any(state.get(param) for state in states)
    }


def _keys(trained: Named, weights: Mapping[str, Any]) -> list[str]:
    """Return the keys under which `weights` holds these parameters."""
    keys = [name for name in trained if name in weights]
    addresses = {
        x.data_ptr() for name, x in trained.items() if name not in weights and _is_dense(x)
    }
    if addresses:
        keys += [key for key, x in weights.items() if _is_dense(x) and x.data_ptr() in addresses]
    return keys


def _is_dense(value: Any) -> bool:
    return type(value) in (Tensor, Parameter) and value.layout == strided
