"""Lists the compressors and synchronizers that are registered on DDP and FSDP2 models.

A checkpoint finds them here by the model's parameters, so the program need not pass them.
"""

import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple


class Registration(NamedTuple):
    parameter_ids: frozenset[int]  # the method keeps these parameters alive
    ranks: int  # that must save it together
    has_state: bool  # without which a resume would train differently
    is_within_round: Callable[[Any], bool]  # given the method: whether the replicas differ now


_open = weakref.WeakKeyDictionary[Any, Registration]()


def add(method: object, registration: Registration) -> None:
    """Register `method`, in place of any earlier one for its parameters."""
    for earlier, other in list(_open.items()):
        if other.parameter_ids & registration.parameter_ids:
            remove(earlier)
    _open[method] = registration


def remove(method: object) -> None:
    _open.pop(method, None)


def find(parameters: Iterable[object]) -> dict[Any, Registration]:
    """Return the methods of these parameters, in their order."""
    methods = list(_open.items())
    return {
        method: registration
        for parameter in (parameters if methods else ())
        for method, registration in methods
        if id(parameter) in registration.parameter_ids
    }
