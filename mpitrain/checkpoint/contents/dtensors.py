"""Finds the shard of a DTensor within the whole tensor, and loads it from a checkpoint.

The file holds whole tensors, so its contents do not depend on the mesh. `gather` saves shards.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mpitrain.checkpoint.writing.collective import pieces
from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import empty_like, is_dtensor, shard_of
from mpitrain.utils.flatten import buffer_of
from mpitrain.utils.subclasses import data_of, is_opaque, is_wrapper

READ_BYTES = 1 << 23  # the buffer for a shard that is not contiguous in the file or in host memory
SCALAR_SLOTS = ("step", "mu_product", "eta", "mu")  # plain tensors in torch's optimizers


class Box(NamedTuple):
    """A rectangular part of a tensor. A scalar counts as a tensor of shape (1,)."""

    start: tuple[int, ...]
    extent: tuple[int, ...]

    @property
    def numel(self) -> int:
        return math.prod(self.extent)

    def intersection(self, other: Box) -> Box:
        start = tuple(map(max, self.start, other.start))
        ends = (min(a + m, b + n) for a, m, b, n in zip(*self, *other, strict=True))
        return Box(start, tuple(max(0, end - at) for at, end in zip(start, ends, strict=True)))

    def slices(self, outer: Box) -> tuple[slice, ...]:
        """Return the index of this box in a tensor that holds `outer`."""
        dims = zip(self.start, self.extent, outer.start, strict=True)
        return tuple(slice(at - origin, at - origin + n) for at, n, origin in dims)

    def bounds(self, shape: Sequence[int]) -> range:
        """Return the flat indices from its first to its last element, in a tensor of `shape`."""
        first = last = 0
        for at, extent, size in zip(self.start, self.extent, shape, strict=True):
            first, last = first * size + at, last * size + at + extent - 1
        return range(first, last + 1) if self.numel else range(0)


def is_sharded(model: object) -> bool:
    """Return whether `model` is a module with DTensors."""
    if not isinstance(model, torch.nn.Module):
        return False
    return any(map(is_dtensor, chain(model.parameters(), model.buffers())))


def shape_of(tensor: Tensor) -> tuple[int, ...]:
    return tuple(tensor.shape) or (1,)


def local_tensor(tensor: Any) -> Tensor:
    shard: Tensor = shard_of(tensor)
    return shard if is_wrapper(shard) else torch.atleast_1d(shard.detach())


def identity(tensor: Any) -> tuple[Any, ...]:
    """Return what tied DTensors have in common, also on a rank whose shard is empty."""
    local = local_tensor(tensor)
    if is_opaque(local):
        return (id(local),)
    memory = ((x.untyped_storage(), x.storage_offset()) for x in data_of(local))
    return *memory, tensor.shape, tensor.stride()


def shard_box(tensor: Any, name: str) -> Box:
    """Return where this rank's shard is. Raises UsageError if it cannot be saved or loaded."""
    mesh, local = tensor.device_mesh, local_tensor(tensor)
    if local.is_meta:
        raise UsageError(f"{name} is on the meta device; call model.to_empty(device=...) first")
    start, extent = [0] * len(shape_of(tensor)), list(shape_of(tensor))
    coordinate = mesh.get_coordinate()
    if coordinate is None:  # this rank is outside the mesh
        return Box(tuple(start), (0,) * len(start))
    for axis in _sharding_order(tensor, name):
        dim = tensor.placements[axis].dim
        chunk = -(-extent[dim] // mesh.size(axis))  # as torch.chunk: the last ones may be empty
        offset = min(chunk * coordinate[axis], extent[dim])
        start[dim], extent[dim] = start[dim] + offset, min(chunk, extent[dim] - offset)
    box = Box(tuple(start), tuple(extent))
    if box.extent != local.shape and (box.numel or local.numel()):
        raise UsageError(
            f"{name} has a shard of shape {tuple(local.shape)}, but {tensor.placements} of "
            f"{tuple(tensor.shape)} gives {box.extent}; split it as torch.chunk does"
        )
    return box


def _sharding_order(tensor: Any, name: str) -> list[int]:
    """Return the mesh dimensions that split the tensor, in the order in which they do."""
    order: list[int] = []
    placements = tensor.placements
    for axis, placement in reversed(list(enumerate(placements))):
        if placement.is_replicate():
            continue
        # FSDP2 over tensor parallelism splits what the later mesh dimensions have split already.
        factor, dim = getattr(placement, "split_factor", None), getattr(placement, "dim", None)
        splits = [tensor.device_mesh.size(later) for later in order if placements[later].dim == dim]
        if factor == math.prod(splits):
            order.append(axis)
        elif factor in (None, 1) and placement.is_shard():
            order.insert(0, axis)
        else:
            raise UsageError(
                f"{name} has the placement {placement!r}, which a checkpoint cannot hold; "
                "redistribute it to Shard or Replicate"
            )
    return order


def overlaps(shape: Sequence[int], lo: int, hi: int, box: Box) -> Iterator[tuple[Box, Box, int]]:
    """Yield the parts of `box` among the flat elements lo..hi of a tensor of `shape`.

    Each comes with the contiguous box that contains it, and the offset of that box from `lo`.
    """
    offset = 0
    for start, extent in pieces(shape, lo, hi):
        outer = Box(start, extent)
        part = outer.intersection(box)
        if part.numel:
            yield part, outer, offset
        offset += outer.numel


def view_of(flat: Tensor, part: Box, outer: Box, offset: int) -> Tensor:
    """Return the view of a buffer of the elements lo..hi that an item of `overlaps` describes."""
    return flat[offset : offset + outer.numel].view(outer.extent)[part.slices(outer)]


def fill(tensor: Any, name: str, read: Callable[[memoryview, int], None]) -> None:
    """Overwrite this rank's shard. read(buffer, start) gives bytes of the whole tensor. Local."""
    box = shard_box(tensor, name)
    local = local_tensor(tensor)
    shape = shape_of(tensor)
    bounds = box.bounds(shape)
    itemsize = local.element_size()
    if not bounds:
        return
    if is_wrapper(local):  # it quantizes the values, as in load_state_dict
        values = empty_like(tensor, tensor.dtype)
        fill(values, name, read)
        local.detach().copy_(local_tensor(values))
        return
    if len(bounds) == box.numel and local.is_cpu and local.is_contiguous():
        read(buffer_of(local), bounds.start * itemsize)
        return
    buffer = torch.empty(min(len(bounds), READ_BYTES // itemsize), dtype=local.dtype, device="cpu")
    for lo in bounds[:: len(buffer)]:
        hi = min(lo + len(buffer), bounds.stop)
        parts = list(overlaps(shape, lo, hi, box))
        if parts:
            read(buffer_of(buffer[: hi - lo]), lo * itemsize)
        for part, outer, offset in parts:
            local[part.slices(box)].copy_(view_of(buffer, part, outer, offset))


def empty_slot(param: Any, slot: str, saved: Tensor, current: object) -> Tensor | None:
    """Return the DTensor into which optimizer state of `param` is loaded; None if it is plain.

    Args:
        saved: A tensor of the stored shape and dtype.
        current: What the optimizer holds in this slot, if anything.
    """
    if not is_dtensor(param):
        return None
    # A scalar, such as the step count, is plain. For a scalar parameter, only the name tells.
    if saved.ndim == 0 and (param.ndim > 0 or slot in SCALAR_SLOTS):
        return None
    is_plain = is_dtensor(current) and not is_wrapper(shard_of(current))
    if isinstance(current, Tensor) and is_plain and current.shape == saved.shape:
        return current.to(saved.dtype)  # reused, or the state would be in memory twice
    if saved.shape == param.shape:
        return empty_like(param, saved.dtype)
    return None
