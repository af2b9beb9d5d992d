"""Lists the compressors and synchronizers that are registered on DDP and FSDP2 models.

A checkpoint finds them here by the model's parameters, so the program need not pass them.
"""

import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple


class Registration(NamedTuple):
    parameter_ids: frozenset[int]  # the method keeps these parameters alive
    ranks: int  # that must save it together
    is_within_round: Callable[[Any], bool]  # given the method: whether the replicas differ now


_open = weakref.WeakKeyDictionary[Any, Registration]()


def add(
    method: object, parameters: Iterable[object], ranks: int, is_within_round: Callable[[Any], bool]
) -> None:
    """Register `method`, in place of any earlier one for these parameters."""
    ids = frozenset(map(id, parameters))
    for earlier in [x for x, each in list(_open.items()) if each.parameter_ids & ids]:
        remove(earlier)
    _open[method] = Registration(ids, ranks, is_within_round)


def remove(method: object) -> None:
    _open.pop(method, None)


def is_within_round(method: object) -> bool:
    return _open[method].is_within_round(method)


def find(parameters: Iterable[object], ranks: int) -> list[Any]:
    """Return the methods of these parameters that so many ranks can save, in their order."""
    remaining = {method: each for method, each in list(_open.items()) if each.ranks <= ranks}
    found = []
    for parameter in parameters if remaining else ():
        for method in [x for x, each in remaining.items() if id(parameter) in each.parameter_ids]:
            found.append(method)
            del remaining[method]
    return found
