"""Turns a program's settings into JSON, without running the program's code.

Checkpoints store the results, digests included, so their form must not change. Free text may be a
password or a token; `conceal` replaces it by a digest.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import os
import re
import sys
from argparse import Namespace
from collections.abc import Sequence
from functools import partial
from inspect import getattr_static
from pathlib import PosixPath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy
import torch

CLASS = "$class"  # an object is {CLASS: its class's name, "value": ...}; without a value if unknown
SKETCH = "$sketch"  # a summary of data is {SKETCH: [a number, its tolerance]}
NOT_OPTIONS = {"params", "param_names", "initial_lr", "fused", "foreach", "capturable"}
CONCEALED = re.compile(r"text #[0-9a-f]{6}")
COMMAND_LINE = "the command line"  # the names of its options end with this


def plain(value: Any, parents: tuple[Any, ...] = ()) -> Any:
    """Return `value` as JSON. Subclasses are read by the methods of their built-in base.

    Numbers, strings and containers keep their form, and arrays become digests. Any other object
    gives its class, with a value if `_content` knows one. `parents` are the enclosing values.
    """
    kind = type(value)
    is_cycle = any(value is parent for parent in parents)
    if is_cycle or _is_interpolation(value, parents):
        return {CLASS: kind.__name__}
    nested = partial(plain, parents=(*parents, value))

    if value is None or kind in (bool, int, str):
        return value
    if issubclass(kind, float):
        return float.__float__(value) if math.isfinite(value) else float.__repr__(value)
    if issubclass(kind, enum.Enum):
        return nested(value._value_)
    if issubclass(kind, numpy.generic):
        number = value.item()
        if not isinstance(number, numpy.generic):  # Python has no type for a long double
            return nested(number)

    if issubclass(kind, dict):
        return {str(nested(key)): nested(item) for key, item in dict.items(value)}
    for base in (list, tuple):
        if issubclass(kind, base):
            return [nested(item) for item in base.__iter__(value)]
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.init]
        return {kind.__name__: {name: nested(attribute(value, name)) for name in names}}

    data = _array_bytes(value)
    if data is not None:
        return hex_digest(data)
    content = _content(value)
    if content is None:
        return {CLASS: kind.__name__}
    return {CLASS: kind.__name__, "value": nested(content)}


def _is_interpolation(value: Any, parents: tuple[Any, ...]) -> bool:
    """Return whether `value` is an unresolved "${...}" of OmegaConf."""
    return type(value) is str and "${" in value and any(map(_is_omegaconf, parents))


def _array_bytes(value: Any) -> Any:
    """Return the data of an ordinary tensor, an array without objects, or bytes; else None."""
    kind = type(value)
    if kind in (torch.Tensor, torch.nn.Parameter):
        if value.layout != torch.strided or value.is_meta or value.is_quantized:
            return None
        return value.detach().cpu().flatten().clone().view(torch.uint8).numpy()
    if kind is bytes or (kind is numpy.ndarray and not value.dtype.hasobject):
        return numpy.asarray(value).tobytes()
    return None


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
    if _is_omegaconf(value):
        return sys.modules["omegaconf"].OmegaConf.to_container(value)
    return None


def _is_omegaconf(value: Any) -> bool:
    """Reading its items would run the program's resolvers."""
    return issubclass(type(value), getattr(sys.modules.get("omegaconf"), "Container", ()))


def attribute(owner: Any, name: str, default: Any = None) -> Any:
    """Return a stored attribute, without calling a property or `__getattr__`."""
    found = getattr_static(owner, name, default)
    return getattr(owner, name, default) if type(found) is MemberDescriptorType else found  # a slot


def hex_digest(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def conceal(value: Any, keys: dict[str, str] | None = None) -> Any:
    """Return a result of `plain` with a digest in place of each text, the keys of dicts included.

    A concealed value stays as it is. `keys` receives the text of each key by its digest.
    """
    if isinstance(value, str):
        return value if CONCEALED.fullmatch(value) else _text_digest(value.encode(errors="replace"))
    if isinstance(value, list):
        return [conceal(item, keys) for item in value]
    if not isinstance(value, dict):
        return value
    if CLASS in value:
        return {key: conceal(item, keys) for key, item in value.items()}
    if keys is not None:
        keys.update({conceal(key): key for key in value})
    return {conceal(key): conceal(item, keys) for key, item in value.items()}


def _text_digest(text: bytes) -> str:
    return f"text #{hex_digest(text)[:6]}"


def group_options(group: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a parameter group, with the rate before its scheduler."""
    options = {name: value for name, value in group.items() if name not in NOT_OPTIONS}
    return options | {"lr": group.get("initial_lr", group.get("lr"))}


def options_of(optimizers: Sequence[Any]) -> dict[str, Any]:
    """Return each option's values by parameter group."""
    groups = [group_options(group) for each in optimizers for group in each.param_groups]
    names = {name: None for group in groups for name in group}
    return {f"optimizer.{name}": [group.get(name) for group in groups] for name in names}


def command_line() -> dict[str, Any]:
    """Return the words of the command line by the option that they follow."""
    found: dict[str, Any] = {}
    words = found[COMMAND_LINE] = []
    for word in [*map(os.path.basename, sys.argv[:1]), *sys.argv[1:]]:
        if option := re.match(r"--[\w.-]+$|-[a-zA-Z]$|[\w.+/-]+=(?=[^=])", word):
            words = found.setdefault(f"{option[0].rstrip('=')} on {COMMAND_LINE}", [])
            word = word[option.end() :]
        if re.fullmatch(r"[\d.e+-]+", word):
            words.append(word)
        elif word:  # it may be a password or a token, and checkpoints get published
            words.append(_text_digest(os.fsencode(word)))
    return {name: " ".join(words) or "(given)" for name, words in found.items()}
