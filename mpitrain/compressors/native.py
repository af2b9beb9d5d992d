"""The native part of compressors, which native/codes.h describes: one pass over memory.

Beside each call stands torch code that leaves the same bits, for devices, for other dtypes than
float32, and for an installation without a compiler.
"""

from __future__ import annotations

from ctypes import c_float, c_int64, c_uint32, c_void_p
from functools import cache
from typing import Any

import torch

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
def library() -> Any:
    """Return the library with its functions declared; None if it is not built, or an older one."""
    return load_library((name, None, argtypes) for name, argtypes in _FUNCTIONS.items())[0]


def fitting(values: torch.Tensor) -> Any:
    """Return the library if it can work on `values`, which are flat; else None."""
    if values.dtype == torch.float32 and values.device.type == "cpu" and values.is_contiguous():
        return library()
    return None


def place(tensor: torch.Tensor | None) -> int | None:
    """Return where a tensor lies, None for None."""
    return None if tensor is None else tensor.data_ptr()


def summed(function: Any, messages: torch.Tensor, total: torch.Tensor, *options: int) -> None:
    """Call one of the library's sums: of the rows of `messages`, into `total`."""
    function(
        messages.data_ptr(),
        len(messages),
        messages.stride(0),
        total.numel(),
        total.data_ptr(),
        *options,
    )


def drawn(seed: int, count: int, device: torch.device) -> torch.Tensor:
    """Return `count` random words of 32 bits, in int64: what `drawn` of native/codes.h does."""
    word = 0xFFFFFFFF
    number = torch.arange(seed, seed + count, device=device) & word
    number = (number ^ number >> 16) * 0x7FEB352D & word
    number = (number ^ number >> 15) * 0x846CA68B & word
    return number ^ number >> 16
