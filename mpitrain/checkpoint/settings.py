"""Turns a program's settings into JSON values without running its code, and compares them."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import sys
from argparse import Namespace
from collections.abc import Iterator
from functools import partial
from inspect import getattr_static
from pathlib import PosixPath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy
import torch

CLASS = "$class"  # an object is {CLASS: its class's name, "value": ...}; without a value if unknown
UNSET = "(not set)"


def plain(value: Any, parents: tuple[Any, ...] = ()) -> Any:
    """Return `value` as JSON. Subclasses are read by the methods of their built-in base."""
    kind, nested = type(value), partial(plain, parents=(*parents, value))
    unresolved = kind is str and "${" in value and any(map(_is_omegaconf, parents))
    if unresolved or any(value is parent for parent in parents):
        return {CLASS: kind.__name__}
    if value is None or kind in (bool, int, str):
        return value
    if issubclass(kind, float):
        return float.__float__(value) if math.isfinite(value) else float.__repr__(value)
    if issubclass(kind, enum.Enum):
        return nested(value._value_)
    if issubclass(kind, numpy.generic) and not isinstance(item := value.item(), numpy.generic):
        return nested(item)
    if issubclass(kind, dict):
        return {str(nested(key)): nested(item) for key, item in dict.items(value)}
    for base in (list, tuple):
        if issubclass(kind, base):
            return [nested(item) for item in base.__iter__(value)]
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.init]
        return {kind.__name__: {name: nested(attribute(value, name)) for name in names}}
    if kind in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided:
        if not (value.is_meta or value.is_quantized):
            return digest(value.detach().cpu().flatten().clone().view(torch.uint8).numpy())
    elif kind is bytes or (kind is numpy.ndarray and not value.dtype.hasobject):
        return digest(numpy.asarray(value).tobytes())
    content = _content(value)
    return {CLASS: kind.__name__} | ({} if content is None else {"value": nested(content)})


def _content(value: Any) -> Any:
    """Return what identifies an object of a well-known class, or None."""
    kind = type(value)
    if kind in (PosixPath, range, torch.dtype, torch.device):
        return str(value)
    if kind in (set, frozenset):
        return sorted(map(plain, value), key=repr)
    if issubclass(kind, (Namespace, SimpleNamespace)):
        return vars(value)
    if kind is partial:
        return value.func, value.args, value.keywords
    if issubclass(kind, (type, FunctionType, BuiltinFunctionType)):
        return None if "<" in value.__qualname__ else value.__qualname__  # a lambda or a closure
    return sys.modules["omegaconf"].OmegaConf.to_container(value) if _is_omegaconf(value) else None


def _is_omegaconf(value: Any) -> bool:
    """Reading its items would run the program's resolvers."""
    return issubclass(type(value), getattr(sys.modules.get("omegaconf"), "Container", ()))


def attribute(owner: Any, name: str, default: Any = None) -> Any:
    """Return a stored attribute, without calling a property or `__getattr__`."""
    found = getattr_static(owner, name, default)
    return getattr(owner, name, default) if type(found) is MemberDescriptorType else found  # a slot


def digest(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def differences(old: Any, new: Any, name: str = "") -> Iterator[tuple[bool, str]]:
    """Yield (whether it is known to differ, a phrase) for each part that is not known as equal."""
    if isinstance(new, dict) and CLASS in new:
        if old in ({CLASS: new[CLASS]}, new[CLASS]):  # release f4c27bb stored the bare name
            yield False, f"{name} (a {new[CLASS]}) cannot be compared"
            return
        new = new.get("value", new[CLASS])
    if isinstance(old, dict) and CLASS in old:
        old = old.get("value", old[CLASS])
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() & new.keys():
        for key in old | new:
            yield from differences(old.get(key, UNSET), new.get(key, UNSET), f"{name}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{name}[{index}]" if len(new) > 1 else name)
    elif old != new:
        yield True, f"{name} was {old!r:.100} and is {new!r:.100}"
