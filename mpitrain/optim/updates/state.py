"""State: an optimizer's state by parameter, which waits for the updates that still change it.

It takes the place of the wrapped optimizer's own dict, so whoever reads, drops or replaces state
between steps, through either optimizer, finds what one process would. `raw` is for the updates.
"""

import functools
from collections import defaultdict
from collections.abc import Callable
from typing import Any


class State(defaultdict[Any, Any]):
    """A defaultdict of dicts; finish() is called before anything is looked up or changed."""

    def __init__(self, finish: Callable[[], None], state: dict[Any, Any]) -> None:
        self._finish = finish
        super().__init__(dict)
        defaultdict.update(self, state)

    def raw(self, param: Any) -> dict[Any, Any] | None:
        """Return what is held for `param` by now, None if there is nothing."""
        return dict.get(self, param)

    def put(self, param: Any, held: dict[Any, Any]) -> None:
        """Hold `held` for `param`."""
        dict.__setitem__(self, param, held)

    @property
    def count(self) -> int:
        """How many parameters have some state by now."""
        return dict.__len__(self)

    def __reduce__(self) -> Any:
        self._finish()
        return defaultdict, (dict, dict(dict.items(self)))


def _waiting(name: str) -> Any:
    plain = getattr(defaultdict, name)

    @functools.wraps(plain)
    def method(self: State, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return plain(self, *args, **kwargs)

    return method


for _name in (
    "__getitem__",
    "__setitem__",
    "__delitem__",
    "__contains__",
    "__iter__",
    "__len__",
    "__eq__",
    "__repr__",
    "__or__",
    "__ior__",
    "get",
    "pop",
    "popitem",
    "clear",
    "update",
    "setdefault",
    "keys",
    "values",
    "items",
    "copy",
):
    setattr(State, _name, _waiting(_name))
