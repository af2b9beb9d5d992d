"""Summed: the operations of torch's process groups that combine values.

Each takes a Way, tensors, and torch's options, and returns an Act. Tensors may be strided, and of
every dtype that torch has; the result is in its place when the Act has ended.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from mpitrain.backend.context import Way
from mpitrain.backend.lengths import Tensors, bounds_of, check_list, one, readable
from mpitrain.backend.reductions import BITS, Reduction, movable, reduction
from mpitrain.backend.work import Act, together
from mpitrain.errors import UsageError


def all_reduce(way: Way, tensors: Tensors, opts: Any) -> Act:
    """Combine each tensor over the ranks, in place."""
    how = reduction(opts.reduceOp, tensors[0].dtype, way.size)
    if len(tensors) > 1:
        if how.plain and len({x.dtype for x in tensors}) == 1:
            work = way.start(opts, "all_reduce", list(tensors), how.word)
            return way.act(opts, work, list(tensors))
        return together([all_reduce(way, [x], opts) for x in tensors], list(tensors))
    x = tensors[0]
    if x.is_sparse:
        return _sparse(way, x, how, opts)
    if how.word in BITS:
        everyone, work = _gathered(way, x, opts)
        return way.act(opts, work, [x], lambda: x.copy_(_folded(everyone, how.word).view_as(x)))
    operand = how.operand(x)

    def finish() -> None:
        if how.after is not None:
            how.after(operand)
        if operand is not x:
            x.copy_(operand)

    work = way.start(opts, "all_reduce", operand, how.word)
    return way.act(opts, work, [x], None if how.plain else finish)


def reduce(way: Way, tensors: Tensors, opts: Any) -> Act:
    """Combine a tensor over the ranks into that of the root; the others keep their values."""
    x, root = one(tensors), opts.rootRank
    target = x if way.rank == root else x.clone()
    how = reduction(opts.reduceOp, x.dtype, way.size)
    if how.word in BITS:
        return all_reduce(way, [target], opts)
    operand = how.operand(target)

    def finish() -> None:
        if way.rank == root:
            if how.after is not None:
                how.after(operand)
            if operand is not x:
                x.copy_(operand)

    work = way.start(opts, "reduce", operand, how.word, root)
    return way.act(opts, work, [x], finish)


def reduce_scatter_single(way: Way, output: torch.Tensor, source: torch.Tensor, opts: Any) -> Act:
    """Combine `source` over the ranks; leave this rank's part of it in `output`."""
    if source.numel() != output.numel() * way.size or source.dtype != output.dtype:
        raise UsageError(
            f"reduce_scatter: the input has {source.numel()} elements of "
            f"{source.dtype}; for an output of {output.numel()} of {output.dtype} on "
            f"each of {way.size} ranks it must have {output.numel() * way.size}"
        )
    flat = readable("reduce_scatter", source)
    return _scattered(way, output, flat, way.rank * output.numel(), None, opts)


def reduce_scatter(way: Way, outputs: Tensors, sources: Sequence[Tensors], opts: Any) -> Act:
    """Combine the tensors of a list over the ranks; leave that of this rank in the output."""
    output, parts = one(outputs), one(sources)
    check_list(way, parts, "input")
    if parts[way.rank].numel() != output.numel():
        raise UsageError(
            f"reduce_scatter: the output has {output.numel()} elements, and this "
            f"rank's input {parts[way.rank].numel()}"
        )
    flat = torch.cat([readable("reduce_scatter", part) for part in parts])
    bounds = bounds_of(parts)
    return _scattered(way, output, flat, bounds[way.rank], bounds, opts, own=True)


def reduce_scatter_coalesced(way: Way, outputs: Tensors, sources: Tensors, opts: Any) -> Act:
    """Do reduce_scatter_single to several pairs of tensors."""
    return together(
        [
            reduce_scatter_single(way, output, source, opts)
            for output, source in zip(outputs, sources, strict=True)
        ],
        list(outputs),
    )


def _scattered(
    way: Way,
    output: torch.Tensor,
    flat: torch.Tensor,
    begin: int,
    bounds: tuple[int, ...] | None,
    opts: Any,
    own: bool = False,
) -> Act:
    how = reduction(opts.reduceOp, flat.dtype, way.size)
    mine = slice(begin, begin + output.numel())
    if how.word in BITS:
        everyone, work = _gathered(way, flat, opts)
        return way.act(
            opts,
            work,
            [output],
            lambda: output.copy_(_folded(everyone[:, mine], how.word).view_as(output)),
        )
    operand = how.operand(flat)
    if operand is flat and not own:  # torch leaves the input as it is
        operand = flat.clone()

    def finish() -> None:
        part = operand[mine]
        if how.after is not None:
            how.after(part)
        output.copy_(part.view_as(output))

    work = way.start(opts, "reduce_scatter", operand, how.word, bounds=bounds)
    return way.act(opts, work, [output], finish)


def _gathered(way: Way, x: torch.Tensor, opts: Any) -> tuple[torch.Tensor, Any]:
    everyone = x.new_empty((way.size, x.numel()))
    everyone[way.rank] = x.reshape(-1)
    return everyone, way.start(opts, "all_gather", movable(everyone))


def _folded(everyone: torch.Tensor, word: str) -> torch.Tensor:
    result = everyone[0].clone()
    for other in everyone[1:]:
        BITS[word](result, other, out=result)
    return result


def _sparse(way: Way, x: torch.Tensor, how: Reduction, opts: Any) -> Act:
    """Add sparse tensors: everyone gathers the places and values of all. It does not go on beside
    the program: how much there is to come has to be known first.
    """
    if how.word not in ("sum", "mean") or not how.plain:
        raise UsageError(f"{opts.reduceOp} of a sparse tensor: only SUM and AVG add up there")
    mine = x.coalesce()
    indices, values = mine.indices().t().contiguous(), mine.values().contiguous()
    counts = torch.zeros(way.size, dtype=torch.int64)
    counts[way.rank] = len(values)
    way.start(opts, "all_reduce", counts, "sum").wait(way.deadline(opts))
    ends = [0, *counts.cumsum(0).tolist()]
    parts = []
    for part in (indices, values):
        width = part[0].numel() if len(part) else part.new_empty(part.shape[1:]).numel()
        whole = part.new_empty((ends[-1], *part.shape[1:]))
        whole[ends[way.rank] : ends[way.rank + 1]] = part
        way.start(opts, "all_gather", whole, bounds=tuple(end * width for end in ends)).wait(
            way.deadline(opts)
        )
        parts.append(whole)
    total = torch.sparse_coo_tensor(
        parts[0].t(), parts[1], x.shape, check_invariants=False
    ).coalesce()
    x.copy_(total / way.size if how.word == "mean" else total)
    return Act([], [x])
