"""Calls: what is done once the ranks agree, by the process group of torch.distributed.

Each takes the group, the tensors of this rank, which it may overwrite, and its options.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import ReduceOp

Tensors = list[torch.Tensor]
OPS = {
    "Average": ReduceOp.AVG,
    "Sum": ReduceOp.SUM,
    "Min": ReduceOp.MIN,
    "Max": ReduceOp.MAX,
    "Product": ReduceOp.PRODUCT,
}


def allreduce(group: Any, tensors: Tensors, op: str, before: float, after: float) -> Tensors:
    """Combine each tensor over the ranks; before, after: factors."""
    _scale(tensors, before)
    if op == "Adasum":
        for x in tensors:
            x.copy_(_adasum(_everyone(group, x)))
    elif len(tensors) == 1:
        group.allreduce(tensors, OPS[op]).wait()
    else:
        group.allreduce_coalesced(tensors, OPS[op]).wait()
    _scale(tensors, after)
    return tensors


def _scale(tensors: Tensors, factor: float) -> None:
    for x in tensors if factor != 1 else ():
        x.copy_(x * factor)


def _everyone(group: Any, x: torch.Tensor) -> Tensors:
    everyone = [torch.empty_like(x) for _ in range(group.size())]
    group.allgather([everyone], [x]).wait()
    return everyone


def _adasum(parts: Tensors) -> torch.Tensor:
    """Combine gradients pair by pair: orthogonal ones are added, parallel ones averaged.

    Source: Maleki et al., Scaling Distributed Training with Adaptive Summation (MLSys 2021).
    """
    while len(parts) > 1:
        pairs = [_pair(*parts[i : i + 2]) for i in range(0, len(parts) - 1, 2)]
        parts = pairs + parts[2 * len(pairs) :]
    return parts[0]


def _pair(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    wide = a.double().reshape(-1), b.double().reshape(-1)
    product, squares = float(wide[0] @ wide[1]), [float(x @ x) for x in wide]
    shares = [1 - product / (2 * square) if square else 1.0 for square in squares]
    return (shares[0] * wide[0] + shares[1] * wide[1]).to(a.dtype).view_as(a)


def allgather(group: Any, tensors: Tensors) -> Tensors:
    """Join each tensor's rows of all ranks, which may have different numbers of them."""
    rows = [x.tolist() for x in _everyone(group, torch.tensor([len(x) for x in tensors]))]
    joined = []
    for place, x in enumerate(tensors):
        counts = [each[place] for each in rows]
        whole = x.new_empty((sum(counts), *x.shape[1:]))
        group.allgather([list(whole.split(counts))], [x]).wait()
        joined.append(whole)
    return joined


def broadcast(group: Any, tensors: Tensors, root: int) -> Tensors:
    """Overwrite each tensor with the root's."""
    for work in [group.broadcast([x], root) for x in tensors]:
        work.wait()
    return tensors


def alltoall(group: Any, tensors: Tensors) -> tuple[torch.Tensor, torch.Tensor]:
    """Send rows to each rank; tensors: the rows, and how many go where. Return both, received."""
    x, splits = tensors
    received = torch.stack(_everyone(group, splits))[:, group.rank()].contiguous()
    output = x.new_empty((int(received.sum()), *x.shape[1:]))
    group.alltoall_base(output, x, received.tolist(), splits.tolist()).wait()
    return output, received


def reducescatter(group: Any, tensors: Tensors, op: str, before: float, after: float) -> Tensors:
    """Combine each tensor over the ranks, and return this rank's rows; the first have one more."""
    _scale(tensors, before)
    results = []
    for x in tensors:
        parts = list(x.tensor_split(group.size()))
        mine = torch.empty_like(parts[group.rank()])
        group.reduce_scatter([mine], [parts], OPS[op]).wait()
        results.append(mine)
    _scale(results, after)
    return results


def barrier(group: Any, tensors: Tensors) -> None:
    """Nothing: all ranks have come."""


TABLE: dict[str, Callable[..., Any]] = {
    "allreduce": allreduce,
    "allgather": allgather,
    "broadcast": broadcast,
    "alltoall": alltoall,
    "reducescatter": reducescatter,
    "barrier": barrier,
}
