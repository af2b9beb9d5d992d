"""Runs the operations that all ranks of a process set have requested, on the backend's collectives.

Each takes the group, the tensors and the options of a request.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import ReduceOp, distributed_c10d

from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm.replicas import IN_PLACE_BYTES
from mpitrain.executors.runners.spans import empty_like
from mpitrain.horovod.queues import queues_of

if TYPE_CHECKING:
    from mpitrain.backend.process_group import RankSetGroup

Tensors = list[torch.Tensor]
Table = Sequence[Sequence[int]]  # the `Handle.rows` of each rank
OPS = {
    "Average": ReduceOp.AVG,
    "Sum": ReduceOp.SUM,
    "Min": ReduceOp.MIN,
    "Max": ReduceOp.MAX,
    "Product": ReduceOp.PRODUCT,
}
FUSION_BYTES = 64 << 20  # of the small tensors in one all-reduce


@cache
def blocking(collective: str, op: str | None = None, root: int | None = None) -> Any:
    """Return torch's options for a synchronous call; `collective` is as in their class's name."""
    options = getattr(distributed_c10d, f"{collective}Options")()
    options.asyncOp = False
    if op is not None:
        options.reduceOp = ReduceOp(OPS[op])
    if root is not None:
        options.rootRank = root
    return options


def allreduce(
    group: RankSetGroup, tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    """Reduce the tensors in place."""
    scale(tensors, prescale)
    if op == "Adasum":
        for x in tensors:
            gathered = empty_like(x, (group.size(), *x.shape))
            group.all_gather_single(gathered, x, blocking("Allgather")).wait()
            x.copy_(_adasum(list(gathered)))
    else:
        for fused in _fuse(tensors):
            group.allreduce(fused, blocking("Allreduce", op)).wait()
    scale(tensors, postscale)
    return tensors


def _fuse(tensors: Tensors) -> Iterator[Tensors]:
    """Yield each large tensor alone, and the small ones in groups of one dtype and device."""
    groups: dict[object, Tensors] = {}
    nbytes = 0
    for x in tensors:
        if len(tensors) == 1 or x.nbytes >= IN_PLACE_BYTES:
            yield [x]
            continue
        groups.setdefault((x.dtype, x.device), []).append(x)
        nbytes += x.nbytes
        if nbytes >= FUSION_BYTES:
            yield from groups.values()
            groups, nbytes = {}, 0
    yield from groups.values()


def scale(tensors: Tensors, factor: float) -> None:
    for x in tensors if factor != 1 else ():
        x.copy_(x * factor)


def _adasum(parts: Tensors) -> torch.Tensor:
    """Reduce gradients pairwise: orthogonal ones are added, parallel ones averaged.

    Source: Maleki et al., Scaling Distributed Training with Adaptive Summation (MLSys 2021).
    """
    while len(parts) > 1:
        pairs = [_adasum_pair(*parts[i : i + 2]) for i in range(0, len(parts) - 1, 2)]
        parts = pairs + parts[2 * len(pairs) :]
    return parts[0]


def _adasum_pair(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    wide = a.double().reshape(-1), b.double().reshape(-1)
    product, squares = float(wide[0] @ wide[1]), [float(x @ x) for x in wide]
    weights = [1 - product / (2 * square) if square else 1.0 for square in squares]
    return (weights[0] * wide[0] + weights[1] * wide[1]).to(a.dtype).view_as(a)


def allgather(group: RankSetGroup, tensors: Tensors, table: Table = ()) -> Tensors:
    """Concatenate each tensor along dimension 0. Rank r's tensor i has table[r][i] rows."""
    outputs = []
    for x, rows in zip(tensors, zip(*table, strict=True), strict=True):
        shape = x.shape[1:]
        output = empty_like(x, (sum(rows), *shape))
        bounds = _bounds(rows, shape.numel())
        group.all_gather_chunks(output, x, bounds, blocking("Allgather")).wait()
        outputs.append(output)
    return outputs


def _bounds(rows: Sequence[int], width: int) -> tuple[int, ...] | None:
    """Return the bounds of chunks with so many rows, or None if they are equal."""
    return None if min(rows) == max(rows) else (0, *accumulate(count * width for count in rows))


def broadcast(group: RankSetGroup, tensors: Tensors, root: int) -> Tensors:
    for x in tensors:
        group.broadcast([x], blocking("Broadcast", root=root)).wait()
    return tensors


def alltoall(group: RankSetGroup, tensors: Tensors, table: Table) -> list[Any]:
    """Return the received rows, and a list of their counts. Rank r sends table[r][s] to rank s."""
    (x,), rank = tensors, group.rank()
    received = [splits[rank] for splits in table]
    output = empty_like(x, (sum(received), *x.shape[1:]))
    is_even = min(map(min, table)) == max(map(max, table))
    counts = ((), ()) if is_even else (received, table[rank])
    group.all_to_all_agreed(output, x, *counts, blocking("AllToAll")).wait()
    return [output, received]


def reducescatter(
    group: RankSetGroup, tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    """Return this rank's rows of each reduced tensor; the first ranks get any extra rows."""
    results = []
    for x in tensors:
        source = x if prescale == 1 else (x * prescale).to(x.dtype)
        ends = chunk_bounds(x.shape[0], group.size())
        rows = [hi - lo for lo, hi in pairwise(ends)]
        chunk = empty_like(x, (rows[group.rank()], *x.shape[1:]))
        bounds = _bounds(rows, x.shape[1:].numel())
        group.reduce_scatter_chunks(chunk, source, bounds, blocking("ReduceScatter", op)).wait()
        results.append(chunk)
    scale(results, postscale)
    return results


def barrier(group: RankSetGroup, tensors: Tensors) -> None:
    """Do nothing: the negotiation has synchronized the ranks."""


def discard_buckets(group: RankSetGroup, tensors: Tensors) -> None:
    """Complete the buckets that optimizers have sent during backward, and drop the results."""
    comm = group.rank_set.comm
    for queue in queues_of(comm):
        queue.discard(comm)


TABLE: dict[str, Callable[..., Any]] = {
    call.__name__: call
    for call in (allreduce, allgather, broadcast, alltoall, reducescatter, barrier, discard_buckets)
}
