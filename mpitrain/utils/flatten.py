"""Fused: many tensors as few flat ones, so that few messages carry them; and back.

Of tensors that repeat their memory (`expand`) each element travels once, and is written once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch

FUSED_BYTES = 32 << 20  # of one flat tensor: bounds the memory beside the model


def buckets(tensors: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield lists of tensors of one dtype and device, of at most FUSED_BYTES or a single tensor."""
    filling: dict[Any, list[torch.Tensor]] = {}
    for tensor in tensors:
        kind = (tensor.dtype, tensor.device)
        part = filling.setdefault(kind, [])
        if part and sum(t.nbytes for t in part) + tensor.nbytes > FUSED_BYTES:
            yield part
            part = filling[kind] = []
        part.append(tensor)
    yield from filling.values()


def join(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the values of tensors of one dtype and device, flat."""
    return torch.cat([memory_of(tensor).reshape(-1) for tensor in tensors])


def split(
    flat: torch.Tensor, tensors: Iterable[torch.Tensor]
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield (what to write to, its values in `flat`) for each of the tensors that were joined."""
    offset = 0
    for tensor in tensors:
        memory = memory_of(tensor)
        count = memory.numel()
        yield memory, flat[offset : offset + count].view(memory.shape)
        offset += count


def memory_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor of the same memory in which no element is there twice."""
    tensor = tensor.detach()
    sizes, strides = tensor.shape, tensor.stride()
    if 0 in strides:  # expanded: one of each row that is repeated
        tensor = tensor[tuple(slice(None if stride else 1) for stride in strides)]
        sizes, strides = tensor.shape, tensor.stride()
    reach = sum((size - 1) * stride for size, stride in zip(sizes, strides, strict=True)) + 1
    if 0 < reach < tensor.numel():  # windows that overlap: all that they look at
        return tensor.as_strided((reach,), (1,))
    return tensor
