"""Summaries of values, to see whether they have changed or differ between ranks.

    summary          reads                        is equal if
    `exact_digest`   every byte, on the host      all bytes are
    `sketch`         a tensor, on its device      the values are, up to rounding: see `are_close`
    `sketch_digest`  the same, as integers        the sketches of the bits are

A sketch lays a tensor out in rows and sums the columns, so only some hundred numbers leave a GPU.
It misses differences that cancel within a column, such as two elements that have swapped rows.
"""

import zlib
from collections.abc import Iterator, Sequence
from ctypes import CDLL, c_int64, c_uint32, c_void_p
from functools import cache

import numpy
import torch
from torch import Tensor

from mpitrain.utils.flatten import buffer_of
from mpitrain.utils.native import load_library
from mpitrain.utils.subclasses import data_of, is_quantized, plain_values

BLOCK_BYTES = 1 << 24  # of one CRC32, and of one copy from a device
COLUMNS = 251  # a prime, so that permuted rows of a matrix change the sums
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}
Buffer = bytes | bytearray | memoryview


def differing_ranks(by_rank: Sequence[object], reference: int = 0) -> list[int]:
    """Return the ranks whose digest is not that of rank `reference`.

    None stands for an unknown digest, which is not known to differ from any other.
    """
    expected = by_rank[reference]
    if expected is None:
        return []
    return [rank for rank, each in enumerate(by_rank) if each is not None and each != expected]


def exact_digest(*values: object) -> int:
    """Return 32 bits that depend on all of `values`, but not on their devices or strides.

    A tensor counts with its shape and bytes, and a buffer with its bytes. Any other value counts
    with its `repr`, so it must not contain tensors. No file stores the result.
    """
    return zlib.crc32(ascii([_summarize(value) for value in values]).encode())


def _summarize(value: object) -> object:
    if isinstance(value, Tensor):
        parts = (part for data in data_of(value) for part in _host_bytes(data))
        return tuple(value.shape), [checksum for part in parts for checksum in _checksums(part)]
    if isinstance(value, Buffer):
        return _checksums(value)
    return value


def _host_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of `tensor` in whole blocks. Those of a device are copied one by one."""
    tensor = tensor.int_repr() if tensor.is_quantized else plain_values(tensor)
    data = _flatten(tensor.resolve_conj().resolve_neg()).view(torch.uint8)
    for part in [data] if data.is_cpu else data.split(BLOCK_BYTES):
        yield buffer_of(part.cpu())


def _checksums(buffer: Buffer) -> list[int]:
    """Return the CRC32 of each block. The native library has the same results, and is faster."""
    data = numpy.frombuffer(buffer, numpy.uint8)
    starts = range(0, data.size, BLOCK_BYTES)
    library = _library()
    if library is None:
        return [zlib.crc32(data[start : start + BLOCK_BYTES].data) for start in starts]
    checksums = (c_uint32 * len(starts))()
    library.mt_sums(data.ctypes.data, data.size, BLOCK_BYTES, checksums, None, None)
    return list(checksums)


@cache
def _library() -> CDLL | None:
    arguments = [c_void_p, c_int64, c_int64, c_void_p, c_void_p, c_void_p]
    library: CDLL | None = load_library([("mt_sums", None, arguments)])[0]
    return library


def sketch(flat: Tensor) -> Tensor:
    """Return a few hundred numbers that, unlike a digest, are close if the 1-D tensors are."""
    flat = plain_values(flat)
    if flat.numel() <= 4 * COLUMNS:
        return flat.clone()
    return torch.cat([flat.unfold(0, COLUMNS, COLUMNS).sum(0), flat[-COLUMNS:]])


def sketch_digest(tensor: Tensor) -> int:
    """Return 32 bits that depend on the shape, and on the column sums of the bits.

    Checkpoints and shared runs store the result and seed codecs with it, so it must never change.
    """
    if is_quantized(tensor):
        first, *others = map(sketch_digest, data_of(tensor))
        return zlib.crc32(repr(others).encode(), first) if others else first
    flat = _flatten(plain_values(tensor))
    bits = flat.view(_INTEGERS.get(flat.element_size(), torch.int64))
    start = bits.numel() % COLUMNS
    sums = bits[start:].view(-1, COLUMNS).sum(0, dtype=bits.dtype)  # they wrap around
    summary = torch.cat([bits[:start], sums]).cpu().numpy()
    return zlib.crc32(summary.tobytes(), zlib.crc32(repr(tuple(tensor.shape)).encode()))


def are_close(first: Tensor, second: Tensor, tolerance: float) -> bool:
    """Return whether two sketches differ by no more than rounding, or `tolerance` of their mean."""
    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    rounding = torch.finfo(first.dtype).eps
    mean = first.abs().double().nan_to_num(posinf=0).mean().nan_to_num()  # 0 if it is empty
    limit = max(rounding, tolerance) * float(mean)
    return torch.allclose(first, second, rtol=rounding, atol=limit, equal_nan=True)


def _flatten(tensor: Tensor) -> Tensor:
    """Return the elements with a stride of 1, which `view` needs even for a single one."""
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,))
