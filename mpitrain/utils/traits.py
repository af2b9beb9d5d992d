"""Reads the optional members of compressors and synchronizers, which say what they can do."""

from collections.abc import Callable
from typing import Any

_MISSING: Any = object()


class Traits:
    """A read-only view of one method. A subclass lists each `Trait` of a protocol."""

    def __init__(self, method: Any) -> None:
        self.method = method


class Trait[T]:
    """An attribute that a method may define.

    If it does not, the value is derive(traits), or without that function `default`.
    """

    def __init__(self, default: T, *, derive: Callable[[Any], T] | None = None) -> None:
        self._default, self._derive = default, derive

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, traits: Traits | None, owner: type) -> T:
        if traits is None:
            return self._default
        if (value := getattr(traits.method, self._name, _MISSING)) is not _MISSING:
            return value
        return self._default if self._derive is None else self._derive(traits)
