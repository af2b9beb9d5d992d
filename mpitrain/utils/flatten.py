"""Packs tensors into a few flat ones for communication, and unpacks them.

Memory that a tensor repeats (`expand`, `unfold`) is sent and written only once.
"""

from collections.abc import Iterable, Iterator
from types import SimpleNamespace

import numpy
import torch
from torch import Tensor

from mpitrain.utils.subclasses import plain_values, values_of

FUSED_BYTES = 32 << 20  # per flat tensor, which limits the extra memory
NORM_CHUNK = 1 << 16  # elements whose squares are summed in float32, 20 times as fast as float64


def buckets(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Yield lists of tensors of one dtype and device, of at most FUSED_BYTES or a single tensor."""
    open_buckets: dict[tuple[torch.dtype, torch.device], list[Tensor]] = {}
    nbytes: dict[tuple[torch.dtype, torch.device], int] = {}
    for tensor in tensors:
        key = (tensor.dtype, tensor.device)
        bucket = open_buckets.setdefault(key, [])
        if bucket and nbytes[key] + tensor.nbytes > FUSED_BYTES:
            yield bucket
            bucket = open_buckets[key] = []
        nbytes[key] = tensor.nbytes + (nbytes[key] if bucket else 0)
        bucket.append(tensor)
    yield from open_buckets.values()


def join(tensors: Iterable[Tensor]) -> Tensor:
    """Concatenate tensors of one dtype and device into a flat one."""
    return torch.cat([plain_values(memory_of(tensor)).reshape(-1) for tensor in tensors])


def split(flat: Tensor, tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield (destination, its values in `flat`) for each of the tensors given to `join`."""
    offset = 0
    for tensor in tensors:
        memory = memory_of(tensor)
        yield memory, flat[offset : offset + memory.numel()].view(memory.shape)
        offset += memory.numel()


def norm(flats: Iterable[Tensor]) -> float:
    """Return the L2 norm of all elements."""
    chunks = [flat.split(NORM_CHUNK) for flat in flats if flat.numel()]
    norms = [torch.stack(torch._foreach_norm(flat)).double().norm().item() for flat in chunks]
    return sum(value**2 for value in norms) ** 0.5


def extent_of(tensor: Tensor) -> int:
    """Return how many elements of its storage `tensor` spans, including any gaps."""
    return sum((n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True)) + 1


def memory_of(tensor: Tensor) -> Tensor:
    """Return a view of the memory of `tensor` that has each element once."""
    tensor = values_of(tensor).detach()
    if 0 in tensor.stride():  # expanded
        tensor = tensor[tuple(slice(None if stride else 1) for stride in tensor.stride())]
    extent = extent_of(tensor)
    if 0 < extent < tensor.numel():  # overlapping windows
        return tensor.as_strided((extent,), (1,))
    return tensor


def buffer_of(tensor: Tensor) -> memoryview:
    """Return the bytes of a contiguous CPU tensor."""
    if not tensor.numel():
        return memoryview(bytearray())
    flat = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    if type(flat) is not Tensor or not flat.data_ptr():
        return flat.numpy().data
    # numpy() would forbid every later resize_(), which the observers of quantization need.
    array = {"shape": (len(flat),), "typestr": "|u1", "data": (flat.data_ptr(), False)}
    return numpy.asarray(SimpleNamespace(__array_interface__=array, owner=flat)).data
