"""Lists the compressors and synchronizers that are registered on DDP and FSDP2 models.

A checkpoint finds them here by the model's parameters, so the program need not pass them. It saves
each like an object of `state`; see `utils.checkpointable`.
"""

import weakref
from collections.abc import Iterable
from typing import Any

_parameter_ids = weakref.WeakKeyDictionary[Any, frozenset[int]]()  # by method


def add(method: object, parameters: Iterable[object]) -> None:
    """Register `method` in place of any earlier one for `parameters`, which it must keep alive."""
    ids = frozenset(map(id, parameters))
    for earlier, other_ids in list(_parameter_ids.items()):
        if other_ids & ids:
            remove(earlier)
    _parameter_ids[method] = ids


def remove(method: object) -> None:
    _parameter_ids.pop(method, None)


def find(parameters: Iterable[object]) -> list[Any]:
    """Return the methods of these parameters, in their order."""
    methods = list(_parameter_ids.items())
    if not methods:
        return []
    found = (method for param in parameters for method, ids in methods if id(param) in ids)
    return list(dict.fromkeys(found))
