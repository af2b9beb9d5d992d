"""Describes the class of a saved value as plain data, and restores it.

A load imports nothing and calls no constructor of these classes. A name in a file only selects a
subclass of one of the BASES in an imported module, which the built-in type then instantiates.
"""

import functools
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from enum import Enum
from typing import Any, NoReturn

import numpy
import torch

from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch

_DICTS = (defaultdict, OrderedDict, Counter, dict)
_OTHERS = (deque, list, torch.Size, tuple, bytearray, bytes, str, int, float)
BASES: dict[str, Any] = {cls.__name__: cls for cls in (Enum, numpy.generic, *_DICTS, *_OTHERS)}
FACTORIES = {cls.__name__: cls for cls in (*_DICTS, *_OTHERS, bool)} | {"None": None}


def missing_factory() -> NoReturn:
    """Stand in for a factory that is a function of the program; see `adopt_factories`."""
    raise KeyError(
        "this defaultdict was loaded from a checkpoint, which cannot hold its factory; create the "
        "defaultdict before load(), or set its default_factory afterwards"
    )


def describe(value: Any) -> dict[str, Any] | None:
    """Return what `rebuild` needs, or None if `value` is of none of the BASES.

    The result has the names of its "base" and its "class", and its contents as "value". A numpy
    scalar adds its "dtype". Other values but enums add the keys of `_describe_container`, and their
    "attributes" if they have any: a dict, or "items" if the value is its own `__dict__`.
    """
    base = next((cls for cls in BASES.values() if isinstance(value, cls)), None)
    if base is None:
        return None
    description = {"base": base.__name__, "class": name_of(type(value))}
    if base is Enum:
        return description | {"value": value.value}
    if base is numpy.generic:
        return description | {"value": value.item(), "dtype": value.dtype.str}

    description |= _describe_container(value, base)
    attributes = getattr(value, "__dict__", None)
    if attributes is value:
        description["attributes"] = "items"
    elif attributes:
        description["attributes"] = dict(attributes)
    return description | {"value": _as_builtin(value, base)}


def _describe_container(value: Any, base: type) -> dict[str, Any]:
    """Return what a container holds besides its items; nothing for most bases."""
    if base is defaultdict:
        names = (name for name, cls in FACTORIES.items() if cls is value.default_factory)
        return {"factory": next(names, "")}
    if base is deque:
        return {"maxlen": value.maxlen}
    if base is tuple and hasattr(value, "_fields"):
        return {"fields": list(value._fields)}
    if base is OrderedDict:  # the ranks' dicts are compared without their order
        return {"order": list(value)}
    return {}


def _as_builtin(value: Any, base: Any) -> Any:
    """Return the contents of `value` as a dict, list, tuple, bytes, str, int or float."""
    if base in _DICTS:
        return dict(value.items())
    converters: dict[Any, Any] = {
        deque: list,
        torch.Size: tuple,
        bytearray: bytes,
        str: str.__str__,  # str() would call the subclass's own
    }
    return converters.get(base, base)(value)


def rebuild(saved: dict[str, Any]) -> Any:
    """Return the value that `describe` was given."""
    base = BASES[saved["base"]]
    contents = saved["value"]
    if base is numpy.generic:
        return numpy.array(contents, numpy.dtype(saved["dtype"]))[()]
    cls = find(base, saved["class"], tuple(saved.get("fields", ())))
    if base is Enum:
        return _find_member(cls, contents)
    if base is tuple and hasattr(cls, "n_sequence_fields"):  # defined in C, as torch.max returns
        return cls(contents)

    value = base.__new__(cls, contents)  # complete if it is immutable, and otherwise empty
    _fill_mutable(value, base, saved)
    if "attributes" in saved and hasattr(value, "__dict__"):
        attributes = saved["attributes"]
        object.__setattr__(value, "__dict__", value if attributes == "items" else attributes)
    return value


def _find_member(cls: Any, value: Any) -> Any:
    """Return the member of an enum that has `value`, or `value` itself if its class is gone."""
    if cls is Enum:
        return value
    try:
        return cls(value)
    except ValueError as error:
        raise Mismatch(str(error)) from error


def _fill_mutable(container: Any, base: Any, saved: dict[str, Any]) -> None:
    """Put the saved items into a new container, by the methods of its built-in base."""
    contents = saved["value"]
    if base in _DICTS:
        for key, item in contents.items():
            base.__setitem__(container, key, item)
    elif base is deque:
        deque.__init__(container, contents, saved["maxlen"])
    elif base in (list, bytearray):
        base.extend(container, contents)
    if base is defaultdict:
        defaultdict.__init__(container, FACTORIES.get(saved["factory"], missing_factory))


@functools.cache  # cleared by each load
def find(base: type, name: str, fields: tuple[str, ...]) -> Any:
    """Return the subclass of `base` with this name, or a substitute with a warning."""
    cls = look_up(name)
    fits = isinstance(cls, type) and issubclass(cls, base)
    if fits and (not fields or getattr(cls, "_fields", ()) == fields):
        return cls
    LOG.warning(
        "the saved class %s is not defined or has changed, so it loads as plain values; import its "
        "module before load()",
        name,
    )
    return namedtuple("Saved", fields, rename=True) if fields else base


def can_find(cls: type) -> bool:
    """Return whether `find` will reach `cls`, unlike a class that is defined in a function."""
    return look_up(name_of(cls)) is not None


def look_up(name: str) -> Any:
    if name in sys.modules or "." not in name:
        return sys.modules.get(name)
    owner, _, attribute = name.rpartition(".")
    found = getattr(look_up(owner), "__dict__", {}).get(attribute)  # getattr could import
    return None if hasattr(found, "__del__") else found  # which would run on the file's data


def lacks_factory(value: Any) -> bool:
    if isinstance(value, defaultdict) and value.default_factory is missing_factory:
        return True
    return any(map(lacks_factory, children(value).values()))


def adopt_factories(loaded: Any, current: Any) -> None:
    """Give the defaultdicts in `loaded` the factories of those at the same places in `current`."""
    factory = current.default_factory if isinstance(current, defaultdict) else None
    if factory and isinstance(loaded, defaultdict) and loaded.default_factory is missing_factory:
        loaded.default_factory = factory
    known = children(current)
    for key, item in children(loaded).items():
        if key in known:
            adopt_factories(item, known[key])
        elif factory and factory is not missing_factory and lacks_factory(item):
            adopt_factories(item, factory())


def children(value: Any) -> dict[Any, Any]:
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
