"""Executes negotiated Horovod operations on a process group. Inputs may be overwritten."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import ReduceOp

if TYPE_CHECKING:
    from mpitrain.backend.process_group import Group

Tensors = list[torch.Tensor]
OPS = {
    "Average": ReduceOp.AVG,
    "Sum": ReduceOp.SUM,
    "Min": ReduceOp.MIN,
    "Max": ReduceOp.MAX,
    "Product": ReduceOp.PRODUCT,
}


def allreduce(
    group: "Group", tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    _scale(tensors, prescale)
    if op == "Adasum":
        for x in tensors:
            x.copy_(_adasum(_gather_list(group, x)))
    elif len(tensors) == 1:
        group.allreduce(tensors, OPS[op]).wait()
    else:
        group.allreduce_coalesced(tensors, OPS[op]).wait()
    _scale(tensors, postscale)
    return tensors


def _scale(tensors: Tensors, factor: float) -> None:
    for x in tensors if factor != 1 else ():
        x.copy_(x * factor)


def _gather_list(group: "Group", x: torch.Tensor) -> Tensors:
    gathered = [torch.empty_like(x) for _ in range(group.size())]
    group.allgather([gathered], [x]).wait()
    return gathered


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


def allgather(group: "Group", tensors: Tensors) -> Tensors:
    """Concatenate each tensor along dimension 0, whose size may differ between ranks."""
    rows = [x.tolist() for x in _gather_list(group, torch.tensor([len(x) for x in tensors]))]
    outputs = []
    for index, x in enumerate(tensors):
        counts = [rank_rows[index] for rank_rows in rows]
        output = x.new_empty((sum(counts), *x.shape[1:]))
        group.allgather([list(output.split(counts))], [x]).wait()
        outputs.append(output)
    return outputs


def broadcast(group: "Group", tensors: Tensors, root: int) -> Tensors:
    for work in [group.broadcast([x], root) for x in tensors]:
        work.wait()
    return tensors


def alltoall(group: "Group", tensors: Tensors) -> tuple[torch.Tensor, torch.Tensor]:
    """Take [rows, send counts]; return the received rows and counts."""
    x, splits = tensors
    received = torch.stack(_gather_list(group, splits))[:, group.rank()].contiguous()
    output = x.new_empty((int(received.sum()), *x.shape[1:]))
    group.alltoall_base(output, x, received.tolist(), splits.tolist()).wait()
    return output, received


def reducescatter(
    group: "Group", tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    """Return this rank's rows of each reduced tensor; the first ranks get any extra rows."""
    _scale(tensors, prescale)
    results = []
    for x in tensors:
        parts = list(x.tensor_split(group.size()))
        chunk = torch.empty_like(parts[group.rank()])
        group.reduce_scatter([chunk], [parts], OPS[op]).wait()
        results.append(chunk)
    _scale(results, postscale)
    return results


def barrier(group: "Group", tensors: Tensors) -> None:
    """Do nothing: the negotiation has synchronized the ranks."""


TABLE: dict[str, Callable[..., Any]] = {
    call.__name__: call
    for call in (allreduce, allgather, broadcast, alltoall, reducescatter, barrier)
}
