"""The collectives on flat GPU tensors, over one NCCL process group.

Each is in place, and makes the current stream wait for its result; the host does not wait. `bounds`
are where the ranks' chunks start, and None means `chunk_bounds`.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm.group_channel import MAX_PADDING, Channel

Bounds = tuple[int, ...]
DTYPES = {"float64", "float32", "float16", "bfloat16", "int64", "int32", "int8", "uint8"}
# A mean divides first, so that 16 bits do not overflow. AVG would rule out NVLink SHARP.
OPS = {"sum": "SUM", "mean": "SUM", "max": "MAX", "min": "MIN", "prod": "PRODUCT"}


class NcclCollectives:
    """Reductions take DTYPES. The other collectives send bytes, and so take any dtype."""

    def __init__(self, group: Any) -> None:
        self.group = group
        self._rank = group.rank()
        self._size = group.size()
        self._channel = Channel(self._rank, self._size, lambda x: group, "cuda", nccl=True)

    def all_reduce(self, flat: Tensor, op: str) -> None:
        if _drops_nan(flat, op):
            self.all_reduce(keys := _to_keys(flat, op), op)
            _from_keys(keys, flat)
            return
        if op == "mean":
            flat.data.div_(self._size)  # like the collective, unseen by autograd
        dist.all_reduce(flat, _reduce_op(op), self.group)

    def reduce(self, flat: Tensor, op: str, root: int = 0) -> None:
        if _drops_nan(flat, op):
            self.reduce(keys := _to_keys(flat, op), op, root)
            if root == self._rank:
                _from_keys(keys, flat)
            return
        if op == "mean":  # the other ranks keep their values
            flat = flat.data.div_(self._size) if root == self._rank else flat / self._size
        dist.reduce(flat, None, _reduce_op(op), self.group, group_dst=root)

    def broadcast(self, flat: Tensor, root: int = 0) -> None:
        self._channel.broadcast(flat, root).complete()

    def all_to_all(self, flat: Tensor, out: Tensor) -> None:
        self._channel.all_to_all_into(out, flat).complete()

    def swap(self, flat: Tensor, to: int, source: int) -> None:
        self._channel.swap(flat, to, source).complete()

    def exchange(self, *tensors: Tensor, function: Callable[[], None]) -> None:
        """Run several collectives on `tensors`, which `function` calls itself."""
        function()

    def reduce_scatter(
        self, flat: Tensor, out: Tensor | None = None, *, op: str, bounds: Bounds | None = None
    ) -> None:
        """Reduce in place, or into `out`, which needs equal chunks."""
        bounds = bounds or chunk_bounds(flat.numel(), self._size)
        if _drops_nan(flat, op):
            self.reduce_scatter(keys := _to_keys(flat, op), op=op, bounds=bounds)
            place = slice(bounds[self._rank], bounds[self._rank + 1])
            _from_keys(keys[place], flat[place] if out is None else out)
            return
        if (rows := self._rows(flat, bounds)) is None:
            for root, chunk in _chunks(flat, bounds):
                self.reduce(chunk, op, root)
            return
        padded = rows.numel() > flat.numel()
        for chunks, copies in _blocks(flat, rows, bounds) if padded else ():
            copies.copy_(chunks)
        scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
        terms = rows / self._size if op == "mean" else rows
        out = rows[self._rank] if out is None else out
        scatter(out, terms.view(-1), _reduce_op(op), self.group)
        if padded:
            own = flat[bounds[self._rank] : bounds[self._rank + 1]]
            own.copy_(rows[self._rank, : own.numel()])

    def all_gather(self, flat: Tensor, bounds: Bounds | None = None) -> None:
        bounds = bounds or chunk_bounds(flat.numel(), self._size)
        if (rows := self._rows(flat, bounds)) is None:
            for root, chunk in _chunks(flat, bounds):
                self.broadcast(chunk, root)
            return
        if padded := rows.numel() > flat.numel():
            own = flat[bounds[self._rank] : bounds[self._rank + 1]]
            rows[self._rank, : own.numel()].copy_(own)
        self._channel.all_gather(rows.view(-1)).complete()
        for chunks, copies in _blocks(flat, rows, bounds) if padded else ():
            chunks.copy_(copies)

    def _rows(self, flat: Tensor, bounds: Bounds) -> Tensor | None:
        """Return equal rows, as NCCL needs: a view, a padded buffer, or None if that is too big."""
        longest = max(length for length, _ in _runs(bounds))
        if longest * self._size == flat.numel():
            return flat.view(self._size, longest)
        if longest * self._size > MAX_PADDING * flat.numel():
            return None
        return flat.new_zeros(self._size, longest)


def _reduce_op(op: str) -> Any:
    return getattr(dist.ReduceOp, OPS[op])


def _drops_nan(flat: Tensor, op: str) -> bool:
    """NCCL compares floats with fmaxf and fminf (src/device/reduce_kernel.h), which skip a NaN."""
    return op in ("max", "min") and flat.is_floating_point()


def _to_keys(flat: Tensor, op: str) -> Tensor:
    """Return integers that are ordered as the floats are, and in which a NaN wins under `op`."""
    is_double = flat.dtype == torch.float64
    bits = flat.data.view(torch.int64) if is_double else flat.data.float().view(torch.int32)
    limits = torch.iinfo(bits.dtype)  # both are the keys of a NaN
    return _flip_negative(bits).masked_fill_(
        flat.isnan(), limits.max if op == "max" else limits.min
    )


def _from_keys(keys: Tensor, out: Tensor) -> None:
    dtype = torch.float64 if keys.dtype == torch.int64 else torch.float32
    out.data.copy_(_flip_negative(keys).view(dtype))


def _flip_negative(bits: Tensor) -> Tensor:
    """Convert between sign and magnitude, as floats have them, and two's complement."""
    return torch.where(bits < 0, bits ^ torch.iinfo(bits.dtype).max, bits)


def _chunks(flat: Tensor, bounds: Bounds) -> Iterator[tuple[int, Tensor]]:
    return ((rank, flat[lo:hi]) for rank, (lo, hi) in enumerate(pairwise(bounds)) if lo < hi)


@lru_cache(maxsize=256)
def _runs(bounds: Bounds) -> list[tuple[int, int]]:
    """Return (length, number) of each run of equally long chunks."""
    lengths = (hi - lo for lo, hi in pairwise(bounds))
    return [(length, len(list(run))) for length, run in groupby(lengths)]


def _blocks(flat: Tensor, rows: Tensor, bounds: Bounds) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield matching views of `flat` and `rows`, one pair per run instead of one per rank."""
    first = 0
    for length, number in _runs(bounds):
        last = first + number
        yield flat[bounds[first] : bounds[last]].view(number, length), rows[first:last, :length]
        first = last
