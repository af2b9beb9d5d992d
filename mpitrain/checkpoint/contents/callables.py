"""Leaves the functions and classes in a module's state dict to the program.

Some models keep their constructor's arguments there. A checkpoint holds a placeholder text for
each, and a load puts the program's own value in its place. Nothing is imported or unpickled.
"""

import copy
import functools
import inspect
from collections.abc import Callable
from typing import Any

import numpy
import torch

from mpitrain.checkpoint.format.classes import children
from mpitrain.checkpoint.format.wrappers import Unbuilt
from mpitrain.checkpoint.storage.directory import LOG

PLACEHOLDER = "mpitrain: not saved: "  # the name follows; part of the stored format
Place = tuple[Any, ...]  # the keys and indices that lead to a value


def without_callables(state: Any) -> Any:
    """Return `state` with placeholders. Containers that hold none are not copied."""
    return _map(state, lambda value, _: _placeholder(value) or value)


def with_callables(saved: Any, current: Callable[[], Any], warns: bool) -> Any:
    """Return `saved` with each placeholder replaced from the state `current()`, or by None.

    An `Unbuilt` tensor takes its class and context from there, too.
    """
    own_state, changed = functools.cache(current), []

    def restore(value: Any, place: Place) -> Any:
        is_placeholder = isinstance(value, str) and value.startswith(PLACEHOLDER)
        if not (is_placeholder or isinstance(value, Unbuilt)):
            return value
        own = functools.reduce(lambda tree, key: children(tree).get(key), place, own_state())
        if isinstance(value, Unbuilt):
            return value.like(own, "/".join(map(str, place)))
        old, new = (x.removeprefix(PLACEHOLDER) for x in (value, _placeholder(own) or repr(own)))
        if old != new:
            changed.append(f"{'/'.join(map(str, place))} (it was {old} and is {new:.80})")
        return own

    restored = _map(saved, restore)
    if changed and warns:
        _report(", ".join(changed))
    return restored


@functools.cache
def _report(places: str) -> None:
    LOG.warning(
        "a checkpoint holds no functions or classes, so the model keeps its own %s; to continue "
        "the saved model, create it with the earlier one",
        places,
    )


def _placeholder(value: Any) -> str | None:
    if not callable(value):
        return None
    if isinstance(value, functools.partial):
        return _placeholder(value.func)
    if isinstance(value, torch.nn.Module) and not [*value.parameters(), *value.buffers()]:
        value = type(value)  # an activation, such as GELU()
    if inspect.isroutine(value) or isinstance(value, type | numpy.ufunc):
        return PLACEHOLDER + str(getattr(value, "__name__", "function"))
    return None


def _map(tree: Any, convert: Callable[[Any, Place], Any], place: Place = ()) -> Any:
    """Unlike torch's `tree_map`, it keeps subclasses and their attributes, such as `_metadata`."""
    if not (old := children(tree)):
        return convert(tree, place)
    new = {key: _map(value, convert, (*place, key)) for key, value in old.items()}
    if all(new[key] is value for key, value in old.items()):
        return tree
    if isinstance(tree, tuple):
        return tuple.__new__(type(tree), new.values())
    result = copy.copy(tree)
    for key, value in new.items():
        result[key] = value
    return result
