"""Binds the native compression kernels, which native/codes.h describes.

Each kernel has a torch fallback with bitwise equal results. It serves GPUs, dtypes other than
float32, and installations without a compiler.
"""

from collections.abc import Callable
from ctypes import CDLL, c_float, c_int64, c_void_p
from functools import cache
from typing import Any

import torch
from torch import Tensor

from mpitrain.utils.native import load_library

_ROWS = [c_void_p, c_int64, c_int64, c_int64, c_void_p]  # messages, rows, stride, count, values
_SWEEP = [c_int64, c_int64, c_void_p, c_void_p]  # count, bf16, two arrays
_FUNCTIONS = {
    "mt_pack_bf16": _ROWS,
    "mt_pack_power": [*_ROWS, c_void_p],
    "mt_pack_signs": [*_ROWS, c_void_p],
    "mt_pack_votes": [*_ROWS, c_void_p, c_int64],
    "mt_pack_bits": [*_ROWS, c_void_p, c_float],
    "mt_pack_levels": [*_ROWS, c_void_p, c_void_p, *[c_int64] * 3],
    **{
        f"mt_{action}_{name}": [*_ROWS, c_int64] if name in ("blocks", "bits") else _ROWS
        for action in ("sum", "decode")
        for name in ("bf16", "f16", "power", "signs", "blocks", "bits")
    },
    "mt_pack_largest": [c_void_p, c_int64, c_int64, *[c_void_p] * 4, c_int64],
    "mt_above": [c_void_p, c_int64, c_float, c_void_p, c_void_p],
    "mt_sum_largest": [*_ROWS, c_int64],
    "mt_select_blocks": [c_void_p, *[c_int64] * 4, c_void_p, c_void_p],
    "mt_pack_sparse": [*[c_void_p] * 4, *[c_int64] * 4],
    "mt_sum_sparse": [*_ROWS, *[c_int64] * 4],
}
_FMA_FUNCTIONS = {  # an older library lacks them; see `fma_kernel`
    "mt_add_and_pack_bits": [*_ROWS, c_void_p, *[c_float] * 3],
    "mt_pack_mean_bits": [*_ROWS, c_void_p, c_float, c_float],
    "mt_swap_delta": _SWEEP,
    "mt_outer_step": [*_SWEEP, c_void_p, c_float, c_float, c_int64],
    "mt_add_decayed": [*_SWEEP, c_float, c_float],
    "mt_add_blocks": [*_SWEEP, c_void_p, c_void_p, c_float],
    "mt_store_blocks": [*_SWEEP, c_void_p, c_void_p, c_float],
    "mt_narrow_outer_step": [*_SWEEP, c_void_p, c_void_p, *[c_float] * 4],
}


@cache
def library() -> CDLL | None:
    """Return the library, or None if it is not built or lacks a kernel."""
    kernels: CDLL | None
    kernels, _ = load_library((name, None, argtypes) for name, argtypes in _FUNCTIONS.items())
    for name, argtypes in _FMA_FUNCTIONS.items():
        if kernel := getattr(kernels, name, None):
            kernel.restype, kernel.argtypes = None, argtypes
    return kernels


def library_for(values: Tensor) -> CDLL | None:
    supported = values.dtype == torch.float32 and values.is_cpu and values.is_contiguous()
    return library() if supported else None


def fma_kernel(name: str) -> Callable[..., None] | None:
    """Return one of `_FMA_FUNCTIONS`, or None if it is missing or torch would round otherwise."""
    return getattr(library(), name, None) if _torch_uses_fma() else None


@cache
def _torch_uses_fma() -> bool:
    """Return whether `add(alpha=)` rounds once on this CPU, in its vector loop and in the tail."""
    x = torch.full((255,), 1 + 2**-12, dtype=torch.float32, device="cpu")
    sums = torch.full_like(x, -1).add_(x, alpha=1 + 2**-12)
    return set(sums.tolist()) == {2**-11 + 2**-24}


def address(tensor: Tensor | None) -> int | None:
    return None if tensor is None else tensor.data_ptr()


def call_rows(kernel: Callable[..., None], messages: Tensor, values: Tensor, *options: Any) -> None:
    rows = messages.data_ptr(), len(messages), messages.stride(0)
    kernel(*rows, values.shape[-1], values.data_ptr(), *options)


def try_rows(name: str, messages: Tensor, values: Tensor, *options: float | None) -> bool:
    """Call kernel `name` on the rows of `messages`. Return False if `values` is unsupported."""
    if kernels := library_for(values):
        call_rows(getattr(kernels, name), messages, values, *options)
    return kernels is not None


def random_words(seed: int | Tensor, count: int, device: torch.device) -> Tensor:
    """Return `count` random 32-bit words as int64, equal to those of `drawn` in native/codes.h.

    Seeds of shape (rows, 1) give words of shape (rows, count).
    """
    words = torch.arange(count, device=device) + seed & 0xFFFFFFFF
    words = (words ^ words >> 16) * 0x7FEB352D & 0xFFFFFFFF
    words = (words ^ words >> 15) * 0x846CA68B & 0xFFFFFFFF
    return words ^ words >> 16
