"""Decides what the data of a wrapper subclass is, for averaging, ties, digests and checkpoints.

A wrapper has a shape and a dtype, but no memory of its own: `data_ptr()` is 0 for all of them. It
names its inner tensors in `__tensor_flatten__`, as `torch.compile` requires. There are three kinds:

    kind        inner tensors                       example             its data
    forwarding  one, of the same shape and dtype    float8 all-gather   that tensor
    quantized   any others: codes, scales, tables   NF4, 8-bit moments  all of them
    opaque      no `__tensor_flatten__`             a logging tensor    its values, by `copy_`

An inner tensor that `detach()` drops is a cache, such as a precomputed scale: no state dict has it.
DTensors do not count as wrappers here; see `dtensors`.
"""

import sys
from collections.abc import Hashable
from typing import Any

import torch
from torch import Tensor

from mpitrain.errors import UsageError

_PLAIN = Tensor, torch.nn.Parameter


def is_dtensor(value: object) -> bool:
    module = sys.modules.get("torch.distributed.tensor")  # importing it takes a second
    return module is not None and isinstance(value, module.DTensor)


def is_wrapper(value: object) -> bool:
    """Return whether `value` is a dense tensor whose elements are not in its own memory."""
    if type(value) in _PLAIN or not isinstance(value, Tensor):
        return False
    if type(value).__torch_dispatch__ is Tensor.__torch_dispatch__:
        return False
    if is_dtensor(value) or value.layout is not torch.strided:
        return False
    return hasattr(value, "__tensor_flatten__") or not _has_memory(value)


def _has_memory(tensor: Tensor) -> bool:
    try:
        return tensor.data_ptr() > tensor.storage_offset() * tensor.itemsize
    except RuntimeError:
        return False


def flatten(wrapper: Any) -> tuple[dict[str, Tensor], Any]:
    """Return the inner tensors by name, and the context for `unflatten`. An opaque one has none."""
    if not hasattr(wrapper, "__tensor_flatten__"):
        return {}, None
    if hasattr(wrapper, "trigger_wait"):  # the result of an asynchronous collective
        wrapper.trigger_wait()
    names, context = wrapper.__tensor_flatten__()
    return {name: getattr(wrapper, name) for name in names}, context


def held_by(dtensor: Any) -> Tensor:
    """Return the shard itself. `to_local()` may return a view, which a wrapper may not support."""
    shard: Tensor = getattr(dtensor, dtensor.__tensor_flatten__()[0][0])
    return shard


def unflatten(cls: Any, inner: dict[str, Tensor], context: Any, like: Tensor) -> Tensor:
    """Return a wrapper of `cls` around `inner`, with the shape and strides of `like`."""
    wrapper: Tensor = cls.__tensor_unflatten__(inner, context, like.shape, like.stride())
    return wrapper


def values_of(value: Any) -> Any:
    """Return the tensor inside a forwarding wrapper, and any other value as it is."""
    if not is_wrapper(value) or not hasattr(value, "__tensor_flatten__"):
        return value
    inner = list(flatten(value.detach())[0].values())
    if len(inner) == 1 and (inner[0].shape, inner[0].dtype) == (value.shape, value.dtype):
        return values_of(inner[0])
    return value


def is_quantized(value: object) -> bool:
    """Return whether `value` is a wrapper that names its inner tensors, but is not forwarding."""
    value = values_of(value)
    return is_wrapper(value) and hasattr(value, "__tensor_flatten__")


def is_opaque(value: object) -> bool:
    """Return whether `value` is a wrapper that does not name its inner tensors."""
    return is_wrapper(values_of(value)) and not is_quantized(value)


def has_only_codes(value: Any) -> bool:
    """Return whether no inner tensor has the shape and dtype of `value`, so none holds a mean."""
    if not is_quantized(value):
        return False
    return all((x.shape, x.dtype) != (value.shape, value.dtype) for x in data_of(value))


def has_mean(tensor: Tensor) -> bool:
    """Return whether `tensor` holds floats and is a plain tensor or `Parameter`."""
    return type(tensor.data) is Tensor and holds_floats(tensor)


def holds_floats(tensor: Tensor) -> bool:
    """Return whether a tensor of any subclass has floats that can be averaged."""
    tensor = values_of(tensor)
    if is_wrapper(tensor):  # a frozen one may implement only the operators of a forward pass
        return tensor.requires_grad and not has_only_codes(tensor)
    dispatches = type(tensor.data).__torch_dispatch__ is not Tensor.__torch_dispatch__
    if dispatches or torch.nn.parameter.is_lazy(tensor):
        return False
    dense = tensor.layout is torch.strided and not tensor.is_meta
    return dense and (tensor.is_floating_point() or tensor.is_complex())


def plain_values(tensor: Tensor) -> Tensor:
    """Return the elements in a tensor with memory. It is a copy if `values_of` finds none."""
    tensor = values_of(tensor)
    if not is_wrapper(tensor):
        return tensor
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    try:
        copy.copy_(tensor.detach())
    except (RuntimeError, TypeError) as error:
        raise UsageError(
            f"the values of a {type(tensor).__name__} cannot be read ({error}): give this tensor "
            "subclass __tensor_flatten__ and __tensor_unflatten__, or a copy_ to plain tensors"
        ) from error
    return copy


def data_of(value: Any) -> list[Any]:
    """Return the tensors that together hold `value`: copying them copies it exactly."""
    value = values_of(value)
    inner = flatten(value)[0] if is_wrapper(value) else {}
    return [tensor for each in inner.values() for tensor in data_of(each)] or [value]


def address_of(tensor: Tensor) -> Hashable:
    """Return what tensors have in common that begin at the same memory, such as tied weights."""
    if not is_wrapper(tensor):
        return tensor.data_ptr()
    addresses = tuple(id(x) if is_wrapper(x) else x.data_ptr() for x in data_of(tensor))
    return addresses[0] if len(addresses) == 1 else addresses


def meta_like(tensor: Tensor) -> Tensor:
    """Return a plain meta tensor with the shape, dtype and memory format of `tensor`."""
    if is_wrapper(values_of(tensor)):  # it may implement only a few operators
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
    return torch.empty_like(values_of(tensor), device="meta")


def drop_caches(tensor: Any) -> None:
    """Make a wrapper forget what it has derived from values that are about to be replaced."""
    local = held_by(tensor) if is_dtensor(tensor) else tensor
    if is_wrapper(local) and not is_quantized(local):
        for name in flatten(local)[0].keys() - flatten(local.detach())[0].keys():
            setattr(local, name, None)
