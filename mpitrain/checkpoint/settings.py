"""Compares the settings of a program with those of an earlier start.

One rule serves `Checkpoints`, the framework adapters and shared runs. The value that the program
had at its start is compared with the value that the earlier start has recorded. Values that
training has reached since then are no settings. There are three verdicts:

    EQUAL    Both values are the same.
    CHANGED  Both values are known, and differ. Only this can justify a warning or a refusal.
    UNKNOWN  There is no record, or the value is an object that JSON cannot describe. This is
             logged, and the load restores what torch would.

Values are recorded as JSON, without running the program's code. Free text may be a password or a
token, so the adapters `conceal` it.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import math
import re
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from functools import partial
from inspect import getattr_static
from pathlib import PosixPath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, NamedTuple

import numpy
import torch

CLASS = "$class"  # an object is {CLASS: its class's name, "value": ...}; without a value if unknown
SKETCH = "$sketch"  # a summary of data is {SKETCH: [a number, its tolerance]}
UNSET = "(not set)"  # a key that a recorded dict lacks
NO_RECORD: Any = object()  # a setting that the earlier start has not recorded
NOT_OPTIONS = {"params", "param_names", "initial_lr", "fused", "foreach", "capturable"}
SHOWN = 20  # differences in a message
CONCEALED = re.compile(r"text #[0-9a-f]{6}")
DIGEST = re.compile(rf"'[0-9a-f]{{16}}'|{CONCEALED.pattern}|\{SKETCH}")  # it tells a reader nothing


class SettingVerdict(enum.IntEnum):
    """A setting has the highest verdict of its parts."""

    EQUAL = 0
    UNKNOWN = 1
    CHANGED = 2


class Difference(NamedTuple):
    """A setting, or a part of one, that is not known to be equal."""

    name: str
    verdict: SettingVerdict
    recorded: Any
    current: Any

    def __str__(self) -> str:
        if self.verdict is SettingVerdict.UNKNOWN:
            return f"{self.name} has no record, or cannot be compared"
        values = f"was {self.recorded!r:.100} and is {self.current!r:.100}"
        return f"{self.name} {'has changed' if DIGEST.search(values) else values}"


def compare(recorded: Any, current: Any) -> SettingVerdict:
    """Return the verdict on a whole setting. Both values are results of `plain`."""
    return max(
        (each.verdict for each in differences(recorded, current)), default=SettingVerdict.EQUAL
    )


def differences(recorded: Any, current: Any, name: str = "") -> Iterator[Difference]:
    """Yield the parts of a setting that are changed or unknown."""
    if recorded is NO_RECORD or _is_same_opaque_class(recorded, current):
        yield Difference(name, SettingVerdict.UNKNOWN, recorded, current)
        return
    old, new = _without_class(recorded), _without_class(current)
    if isinstance(old, dict) and isinstance(new, dict) and SKETCH in old.keys() & new.keys():
        (first, _), (second, tolerance) = old[SKETCH], new[SKETCH]
        if abs(first - second) > tolerance:
            yield Difference(name, SettingVerdict.CHANGED, old, new)
    elif isinstance(old, dict) and isinstance(new, dict) and old.keys() & new.keys():
        for key in old | new:
            yield from differences(old.get(key, UNSET), new.get(key, UNSET), f"{name}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{name}[{index}]" if len(new) > 1 else name)
    elif old != new:
        yield Difference(name, SettingVerdict.CHANGED, old, new)


def _is_same_opaque_class(recorded: Any, current: Any) -> bool:
    if isinstance(current, dict) and CLASS in current:
        return recorded in ({CLASS: current[CLASS]}, current[CLASS])  # f4c27bb stored the bare name
    return False


def _without_class(value: Any) -> Any:
    if isinstance(value, dict) and CLASS in value:
        return value.get("value", value[CLASS])
    return value


def conceal(value: Any, keys: dict[str, str] | None = None) -> Any:
    """Return a result of `plain` with a digest in place of each text, the keys of dicts included.

    A concealed value stays as it is. `keys` receives the text of each key by its digest.
    """
    if isinstance(value, str):
        is_concealed = CONCEALED.fullmatch(value)
        return value if is_concealed else f"text #{digest(value.encode(errors='replace'))[:6]}"
    if isinstance(value, list):
        return [conceal(item, keys) for item in value]
    if not isinstance(value, dict):
        return value
    if CLASS in value:
        return {key: conceal(item, keys) for key, item in value.items()}
    if keys is not None:
        keys.update({conceal(key): key for key in value})
    return {conceal(key): conceal(item, keys) for key, item in value.items()}


def summarize(changes: Sequence[object]) -> str:
    """Join differences for a message."""
    phrases = list(map(str, changes[:SHOWN]))
    if len(changes) > SHOWN:
        phrases.append(f"and {len(changes) - SHOWN} more")
    return "; ".join(phrases)


def group_options(group: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a parameter group, with the rate before its scheduler."""
    options = {name: value for name, value in group.items() if name not in NOT_OPTIONS}
    return options | {"lr": group.get("initial_lr", group.get("lr"))}


def options_of(optimizers: Sequence[Any]) -> dict[str, Any]:
    """Return each option's values by parameter group."""
    groups = [group_options(group) for each in optimizers for group in each.param_groups]
    names = {name: None for group in groups for name in group}
    return {f"optimizer.{name}": plain([group.get(name) for group in groups]) for name in names}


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
        return digest(data)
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


def digest(data: Any) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
