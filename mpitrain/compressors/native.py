"""Binds the native compression kernels, which native/codes.h describes.

Each kernel has a torch fallback with bitwise equal results. It serves GPUs, dtypes other than
float32, and installations without a compiler.
"""

from collections.abc import Callable, Iterable
from ctypes import CDLL, c_float, c_int64, c_uint32, c_void_p
from functools import cache

import torch
from torch import Tensor

from mpitrain.utils.native import load_library

_SUM = [c_void_p, c_int64, c_int64, c_int64, c_void_p]
_FUNCTIONS = {
    "mt_pack_bf16": [c_void_p, c_int64, c_void_p],
    "mt_sum_bf16": _SUM,
    "mt_sum_f16": _SUM,
    "mt_pack_power": [c_void_p, c_int64, c_uint32, c_void_p],
    "mt_sum_power": _SUM,
    "mt_pack_blocks": [c_void_p, *[c_int64] * 5, c_uint32, c_void_p, c_void_p],
    "mt_sum_blocks": [*_SUM, c_int64],
    "mt_pack_signs": [c_void_p, c_int64, c_void_p, c_void_p],
    "mt_sum_signs": _SUM,
    "mt_pack_largest": [c_void_p, c_int64, c_int64, *[c_void_p] * 4, c_int64],
    "mt_above": [c_void_p, c_int64, c_float, c_void_p, c_void_p],
    "mt_sum_largest": [*_SUM, c_int64],
}


@cache
def library() -> CDLL | None:
    """Return the library, or None if it is not built or lacks a kernel."""
    return load_library((name, None, argtypes) for name, argtypes in _FUNCTIONS.items())[0]


def library_for(values: Tensor) -> CDLL | None:
    supported = values.dtype == torch.float32 and values.is_cpu and values.is_contiguous()
    return library() if supported else None


def address(tensor: Tensor | None) -> int | None:
    return None if tensor is None else tensor.data_ptr()


def call_sum(kernel: Callable[..., None], messages: Tensor, total: Tensor, *options: int) -> None:
    rows = messages.data_ptr(), len(messages), messages.stride(0)
    kernel(*rows, total.numel(), total.data_ptr(), *options)


def try_sum(name: str, messages: Tensor, total: Tensor, *options: int) -> bool:
    """Sum the rows of `messages` into `total` with kernel `name`. Return False if unsupported."""
    if kernels := library_for(total):
        call_sum(getattr(kernels, name), messages, total, *options)
    return kernels is not None


def sum_into(total: Tensor, rows: Iterable[Tensor]) -> None:
    """Add decoded `rows` in the order that the kernels use."""
    for index, row in enumerate(rows):
        (total.add_ if index else total.copy_)(row)


def random_words(seed: int, count: int, device: torch.device) -> Tensor:
    """Return `count` random 32-bit words as int64, equal to those of `drawn` in native/codes.h."""
    words = torch.arange(seed, seed + count, device=device) & 0xFFFFFFFF
    words = (words ^ words >> 16) * 0x7FEB352D & 0xFFFFFFFF
    words = (words ^ words >> 15) * 0x846CA68B & 0xFFFFFFFF
    return words ^ words >> 16
