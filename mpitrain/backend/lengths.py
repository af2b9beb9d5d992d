"""Lengths: how lists of tensors, or rows of one, lie in a flat one; checked before a byte moves."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch
from mpi4py import MPI

from mpitrain.backend.context import Way
from mpitrain.errors import UsageError
from mpitrain.executors.runners.spans import check_one

Tensors = Sequence[torch.Tensor]


def one(parts: Sequence[Any]) -> Any:
    """Return the only one: torch's lists are for several devices of a process."""
    if len(parts) != 1:
        raise UsageError(f"{len(parts)} tensors for one operation; pass one a process")
    return parts[0]


def root_of(way: Way, opts: Any) -> int:
    """Return the root; raise UsageError unless it is a rank."""
    root: int = opts.rootRank
    if not 0 <= root < way.size:
        raise UsageError(f"root={root}: give a rank from 0 to {way.size - 1}")
    return root


def check_list(way: Way, parts: Tensors, what: str) -> None:
    """Raise UsageError unless there is a tensor for each rank."""
    if len(parts) != way.size:
        raise UsageError(f"the {what} list has {len(parts)} tensors; there are {way.size} ranks")


def bounds_of(parts: Tensors) -> tuple[int, ...]:
    """Return where each tensor begins and ends in a flat one that holds them all."""
    return (0, *accumulate(part.numel() for part in parts))


def counts(bounds: Sequence[int]) -> list[int]:
    """Return the lengths between bounds."""
    return [hi - lo for lo, hi in pairwise(bounds)]


def rows(way: Way, x: torch.Tensor, splits: Sequence[int], what: str) -> tuple[int, ...]:
    """Return where the rows for each rank begin and end; splits: how many, none for equal parts."""
    rows = x.shape[0] if x.dim() else 1
    parts = splits or [rows // way.size] * way.size
    if len(parts) != way.size or min(parts) < 0 or sum(parts) != rows:
        raise UsageError(
            f"all_to_all: the {what} has {rows} rows, to be divided as "
            f"{list(splits) or 'equal parts'} among {way.size} ranks"
        )
    width = x.numel() // rows if rows else 0
    return (0, *accumulate(count * width for count in parts))


def divide(whole: torch.Tensor, bounds: Sequence[int], parts: Tensors) -> None:
    """Copy a flat tensor into those whose bounds in it are given."""
    for part, (lo, hi) in zip(parts, pairwise(bounds), strict=True):
        part.copy_(whole[lo:hi].view_as(part))


def check_storage(verb: str, *tensors: torch.Tensor) -> None:
    """Raise UsageError unless the tensors have memory whose address can be given to MPI."""
    for x in tensors:
        check_one(x, verb)
        if x.is_meta:
            raise UsageError(f"{verb}: a tensor on 'meta' has no storage; materialize it first")


def readable(verb: str, x: torch.Tensor) -> torch.Tensor:
    """Return the values of an input, flat; raise UsageError if it has no storage."""
    if type(x) not in (torch.Tensor, torch.nn.Parameter):
        x = x.clone()  # a plain tensor if `x` is the pending result of a functional collective
    check_storage(verb, x)
    return x.reshape(-1)


def memory(x: torch.Tensor) -> Any:
    """Return the memory of a contiguous tensor, as MPI takes it."""
    return MPI.memory.fromaddress(x.data_ptr(), x.numel() * x.element_size())


def short(x: torch.Tensor) -> str:
    """Return the name of the dtype."""
    return str(x.dtype).removeprefix("torch.")
