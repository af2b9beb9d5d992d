"""Runs an elementwise torch function as one kernel, which passes over memory only once.

The function `_name` has the kernels `mt_name` in native/sweeps.c and `name` in `triton_kernels`,
with the same bits. Its first two arguments are tensors of one shape, of which the first may be
None. The others are flat tensors or `Int8Blocks` of as many elements, None, floats or booleans.
The kernels take plain float32 tensors, and bfloat16 for the first; for all others the function
itself runs. A kernel gets `Int8Blocks` as two arrays.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from mpitrain.compressors import fused, native
from mpitrain.compressors.int8_blocks import Int8Blocks

Argument = Tensor | Int8Blocks | float | bool | None


@torch.no_grad()
def sweep(
    function: Callable[..., None], first: Tensor | None, second: Tensor, *rest: Argument
) -> None:
    """Call function(first, second, *rest), or one of its kernels."""
    arguments = first, second, *rest
    kernel = _find_kernel(function, arguments) if _supports(first, second, rest) else None
    if kernel is None:
        function(*arguments)
        return
    kernel(arguments)
    if first is not None:  # autograd must notice that a saved parameter has changed
        torch.autograd.graph.increment_version(first)


def _supports(first: Tensor | None, second: Tensor, rest: Sequence[Argument]) -> bool:
    """Return whether the kernels can treat these tensors as arrays in the same order."""

    def is_array(tensor: Tensor, *dtypes: torch.dtype) -> bool:
        return (
            type(tensor) in (Tensor, torch.nn.Parameter)
            and tensor.dtype in dtypes
            and tensor.device == second.device
            and tensor.numel() == second.numel()
            and _is_dense(tensor)
        )

    if not all(is_array(x, torch.float32) for x in (second, *rest) if isinstance(x, Tensor)):
        return False
    if first is None:
        return True
    return is_array(first, *fused.DTYPES) and _same_order(first, second)


def _is_dense(tensor: Tensor) -> bool:
    if tensor.is_contiguous():
        return True
    return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride)[::-1]).is_contiguous()


def _same_order(a: Tensor, b: Tensor) -> bool:
    return a.stride() == b.stride() or (a.is_contiguous() and b.is_contiguous())


def _find_kernel(
    function: Callable[..., None], arguments: Sequence[Any]
) -> Callable[[Sequence[Any]], None] | None:
    """Return the kernel of `function` for the device of these arguments, if one is usable."""
    name = function.__name__.lstrip("_")
    second = arguments[1]
    if second.device.type == fused.DEVICE_TYPE:
        return partial(_launch, name) if _has_triton_kernel(function, name, arguments) else None
    kernel = native.fma_kernel(f"mt_{name}") if second.is_cpu else None
    return None if kernel is None else partial(_call_native, kernel)


def _call_native(kernel: Callable[..., None], arguments: Sequence[Any]) -> None:
    first, second, *_ = arguments
    is_bf16 = first is not None and first.dtype == torch.bfloat16
    values = [x.data_ptr() if isinstance(x, Tensor) else x for x in _unpacked(arguments)]
    kernel(second.numel(), is_bf16, *values)


def _unpacked(arguments: Sequence[Any]) -> list[Any]:
    return [each for x in arguments for each in (x if isinstance(x, Int8Blocks) else [x])]


def _has_triton_kernel(function: Callable[..., None], name: str, arguments: Sequence[Any]) -> bool:
    """Each combination of dtypes, Nones and booleans has its own binary, which is checked once."""
    kinds = tuple(x.dtype if isinstance(x, Tensor) else _kind_of(x) for x in arguments)
    device, count = arguments[1].device, arguments[1].numel()

    def compare() -> None:
        actual, expected = _samples(kinds, device), _samples(kinds, device)
        _launch(name, actual)
        function(*expected)
        for pair in zip(_unpacked(actual), _unpacked(expected), strict=True):
            if isinstance(pair[0], Tensor):
                fused.expect_equal(name, *pair)

    key = name, kinds, device
    return 0 < count <= fused.MAX_COUNT and fused.check_once(key, name, device, compare)


def _kind_of(option: Int8Blocks | float | bool | None) -> object:
    if isinstance(option, Int8Blocks):
        return Int8Blocks
    return float if isinstance(option, float) else option


def _samples(kinds: Sequence[object], device: torch.device) -> list[Any]:
    """Return arguments of these kinds, with products that are inexact."""
    samples: list[Any] = []
    for position, kind in enumerate(kinds):
        if isinstance(kind, torch.dtype):
            samples.append(fused.sample().roll(position).to(device, kind))
        elif kind is Int8Blocks:
            samples.append(Int8Blocks.of(fused.sample().roll(position).to(device)))
        else:
            samples.append(0.9**position if kind is float else kind)
    return samples


def _launch(name: str, arguments: Sequence[Any]) -> None:
    count = arguments[1].numel()
    fused.launch(name, -(-count // fused.BLOCK), arguments[1], (count, *_unpacked(arguments)))
