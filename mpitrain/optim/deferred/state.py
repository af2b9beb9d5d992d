"""Replaces `optimizer.state` by a dict that waits for pending updates before every access.

Code that reads or changes the state between steps then sees what a single process would.
"""

import functools
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from torch import Tensor

_OPERATORS = "getitem setitem delitem contains iter len eq repr or ior"
_METHODS = "get pop popitem clear update setdefault keys values items copy"


class State(defaultdict[Any, Any]):
    """Calls `finish` before each access. The updates use `raw`, `put` and `count`, which do not."""

    def __init__(self, finish: Callable[[], None], state: dict[Any, Any]) -> None:
        self._finish = finish
        super().__init__(dict)
        defaultdict.update(self, state)

    def raw(self, param: Tensor) -> dict[Any, Any] | None:
        return dict.get(self, param)

    def put(self, param: Tensor, state: dict[Any, Any]) -> None:
        dict.__setitem__(self, param, state)

    @property
    def count(self) -> int:
        return dict.__len__(self)

    def __reduce__(self) -> Any:
        self._finish()
        return defaultdict, (dict, dict(dict.items(self)))


def _after_finish(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: State, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return method(self, *args, **kwargs)

    return wrapper


for _name in [f"__{name}__" for name in _OPERATORS.split()] + _METHODS.split():
    setattr(State, _name, _after_finish(getattr(defaultdict, _name)))
