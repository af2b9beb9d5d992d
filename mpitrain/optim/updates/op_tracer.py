"""Meetings: which data an optimizer brings together in a step, seen operator by operator.

What an operator writes belongs to every parameter whose value, gradient or state it has read. So it
shows, whatever the numbers are, that a norm is taken over all parameters, though it is clipped at a
bound that no gradient reaches yet. A number that leaves the tensors (`item()`) is lost sight of:
that is why `proof` compares results, too.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

import torch

from mpitrain.utils.torch_compat import TorchDispatchMode

_AS_IT_IS = {"copy", "fill", "zero", "detach", "alias", "lift_fresh", "_to_copy", "clone"}
_REDUCE = ("aten::_foreach_norm", "aten::_foreach_max.", "aten::_foreach_powsum")


class RandomNumbers(Exception):
    """An operator was about to draw random numbers."""


class Meetings(TorchDispatchMode):
    """Follows the data of parameters through operators, where `follow` has told of them.

    across: data of two parameters have met. Raises RandomNumbers before any are drawn.
    within: an operator has seen more than one element of a parameter at a time.
    """

    def __init__(self) -> None:
        super().__init__()
        self.across = self.within = False
        self._owners: dict[int, frozenset[int]] = {}  # by where a tensor's memory is

    def follow(self, owned: Iterable[tuple[torch.Tensor, int]]) -> None:
        """Follow these from here on: pairs of a tensor and the number of its parameter."""
        self._owners = {_place(tensor): frozenset((number,)) for tensor, number in owned}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise RandomNumbers
        result = func(*args, **(kwargs or {}))
        for read, written in _rows(func, (args, kwargs), result):
            owners = frozenset[int]().union(
                *(self._owners.get(_place(tensor), ()) for tensor in read)
            )
            if func.overloadpacket is torch.ops.aten.lift_fresh:
                owners = frozenset()  # a new tensor, perhaps where another has been
            self.across = self.across or len(owners) > 1
            self.within = self.within or bool(owners) and not _element_by_element(func)
            for tensor in written:
                self._owners[_place(tensor)] = owners
        return result


def _rows(func: Any, given: Any, result: Any) -> Iterator[tuple[list[Any], list[Any]]]:
    """Yield (tensors read, tensors written) that belong together: by place, where lists go in."""
    if func._schema.name.startswith(("aten::_foreach_", "aten::_fused_")):
        lists = [
            value
            for value in (*given[0], *(given[1] or {}).values(), result)
            if isinstance(value, (list, tuple)) and value and torch.is_tensor(value[0])
        ]
        for row in zip(*lists, strict=False):
            yield list(row), list(row)
    else:
        yield _tensors(given), _tensors(result)


def _tensors(values: Any) -> list[torch.Tensor]:
    if isinstance(values, torch.Tensor):
        return [values]
    if isinstance(values, dict):
        values = values.values()
    elif not isinstance(values, (list, tuple)):
        return []
    return [tensor for value in values for tensor in _tensors(value)]


def _place(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage()._cdata


@cache
def _element_by_element(func: Any) -> bool:
    """Say whether each element of the result depends on one element of each tensor read."""
    name = func._schema.name
    if name.startswith(("aten::_foreach_", "aten::_fused_")):
        return not f"{name}.".startswith(_REDUCE)
    name = name.partition("::")[2]
    if name.rstrip("_") in _AS_IT_IS or name in _AS_IT_IS or name.endswith("_like"):
        return True
    packets = func.overloadpacket, getattr(torch.ops.aten, name.rstrip("_"), None)
    return any(
        torch.Tag.pointwise in getattr(packet, overload).tags
        for packet in packets
        if packet is not None
        for overload in packet.overloads()
    )
