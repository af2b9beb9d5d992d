"""Traces the data flow of an optimizer step, operator by operator.

An output depends on every parameter whose value, gradient or state the operator read. This reveals
a global norm even if no gradient reaches the clipping threshold yet. Values taken out by `item()`
are not traced, so `shardability` also compares results.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

import torch
from torch import Tensor

from mpitrain.utils.torch_compat import TorchDispatchMode

_COPIES = {"copy", "fill", "zero", "detach", "alias", "lift_fresh", "_to_copy", "clone"}
_LIST_OPS = ("aten::_foreach_", "aten::_fused_")
_LIST_REDUCTIONS = ("aten::_foreach_norm", "aten::_foreach_max.", "aten::_foreach_powsum")


class RandomOp(Exception):
    """An operator was about to draw random numbers."""


class OpTracer(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.mixes_params = False  # an operator combined the data of two parameters
        self.mixes_elements = False  # an operator on a parameter's data was not element-wise
        self._owners: dict[int, set[int]] = {}  # parameter indices by storage

    def follow(self, owned: Iterable[tuple[Tensor, int]]) -> None:
        """Restart the trace from pairs of a tensor and its parameter's index."""
        self._owners = {_storage(tensor): {index} for tensor, index in owned}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise RandomOp
        result = func(*args, **(kwargs or {}))
        for read, written in _flows(func, [*args, *(kwargs or {}).values()], result):
            owners = {owner for tensor in read for owner in self._owners.get(_storage(tensor), ())}
            if func.overloadpacket is torch.ops.aten.lift_fresh:
                owners = set()  # a new tensor, which may reuse a freed address
            self.mixes_params |= len(owners) > 1
            self.mixes_elements |= bool(owners) and not _is_elementwise(func)
            self._owners |= dict.fromkeys(map(_storage, written), owners)
        return result


def _flows(func: Any, inputs: list[Any], result: Any) -> Iterator[tuple[Any, Any]]:
    """Yield (tensors read, tensors written); for an operator on lists, once per list position."""
    if func._schema.name.startswith(_LIST_OPS):
        lists = [x for x in (*inputs, result) if isinstance(x, (list, tuple)) and x]
        for row in zip(*(x for x in lists if torch.is_tensor(x[0])), strict=False):
            yield row, row
    else:
        yield _tensors(inputs), _tensors(result)


def _tensors(value: Any) -> list[Tensor]:
    if isinstance(value, (list, tuple)):
        return [tensor for item in value for tensor in _tensors(item)]
    return [value] if isinstance(value, Tensor) else []


def _storage(tensor: Tensor) -> int:
    return tensor.untyped_storage()._cdata


@cache
def _is_elementwise(func: Any) -> bool:
    name = func._schema.name
    if name.startswith(_LIST_OPS):
        return not f"{name}.".startswith(_LIST_REDUCTIONS)
    name = name.partition("::")[2]
    if name.rstrip("_") in _COPIES or name.endswith("_like"):
        return True
    packets = filter(None, (func.overloadpacket, getattr(torch.ops.aten, name.rstrip("_"), None)))
    overloads = (getattr(packet, overload) for packet in packets for overload in packet.overloads())
    return any(torch.Tag.pointwise in overload.tags for overload in overloads)
