"""Moved: the operations of torch's process groups that only bring values elsewhere.

As those of `summed`. Where the engine has no algorithm, the MPI library's own does it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from mpi4py import MPI

from mpitrain.backend.context import Way
from mpitrain.backend.lengths import (
    Tensors,
    bounds_of,
    check_list,
    check_storage,
    counts,
    divide,
    memory,
    one,
    readable,
    root_of,
    rows,
    short,
)
from mpitrain.backend.reductions import movable
from mpitrain.backend.work import Act, together
from mpitrain.errors import UsageError
from mpitrain.executors.engine.all_to_all import Blocks, Direct, beats_library
from mpitrain.executors.engine.lane import Work
from mpitrain.executors.runners.library import Call

# by the size of an element
KINDS = {1: MPI.BYTE, 2: MPI.INT16_T, 4: MPI.INT32_T, 8: MPI.INT64_T, 16: MPI.C_DOUBLE_COMPLEX}


def broadcast(way: Way, tensors: Tensors, opts: Any) -> Act:
    """Overwrite a tensor with the root's."""
    x = one(tensors)
    return way.act(opts, way.start(opts, "broadcast", movable(x), root=opts.rootRank), [x])


def all_gather_single(way: Way, output: torch.Tensor, source: torch.Tensor, opts: Any) -> Act:
    """Fill `output` with the tensors of all ranks, one after the other."""
    if output.numel() != source.numel() * way.size or source.dtype != output.dtype:
        raise UsageError(
            f"all_gather: the output has {output.numel()} elements of {output.dtype}; "
            f"for an input of {source.numel()} of {source.dtype} on each of "
            f"{way.size} ranks it must have {source.numel() * way.size}"
        )
    check_storage("all_gather", output)
    source = readable("all_gather", source)
    whole = (
        output
        if output.is_contiguous()
        else torch.empty_like(output, memory_format=torch.contiguous_format)
    )
    mine = whole.view(way.size, -1)[way.rank] if source.numel() else source
    if mine.data_ptr() != source.data_ptr():
        mine.copy_(source)
    work = way.start(opts, "all_gather", movable(whole))
    return way.act(opts, work, [output], None if whole is output else lambda: output.copy_(whole))


def all_gather(way: Way, outputs: Sequence[Tensors], sources: Tensors, opts: Any) -> Act:
    """Fill a list of tensors with those of all ranks, which may differ in length."""
    parts, source = one(outputs), one(sources)
    check_list(way, parts, "output")
    if parts[way.rank].numel() != source.numel() or parts[way.rank].dtype != source.dtype:
        raise UsageError(
            f"all_gather: this rank's input has {source.numel()} elements of "
            f"{source.dtype}, and its place in the output {parts[way.rank].numel()} "
            f"of {parts[way.rank].dtype}"
        )
    bounds = bounds_of(parts)
    whole = source.new_empty(bounds[-1])
    whole[bounds[way.rank] : bounds[way.rank + 1]] = readable("all_gather", source)
    return way.act(
        opts,
        way.start(opts, "all_gather", movable(whole), bounds=bounds),
        list(parts),
        lambda: divide(whole, bounds, parts),
    )


def all_gather_single_coalesced(way: Way, outputs: Tensors, sources: Tensors, opts: Any) -> Act:
    """Do all_gather_single to several pairs of tensors."""
    return together(
        [
            all_gather_single(way, output, source, opts)
            for output, source in zip(outputs, sources, strict=True)
        ],
        list(outputs),
    )


def all_gather_coalesced(way: Way, outputs: Sequence[Tensors], sources: Tensors, opts: Any) -> Act:
    """Gather several tensors: outputs[r][i] is rank r's sources[i]."""
    return together(
        [
            all_gather(way, [[row[i] for row in outputs]], [source], opts)
            for i, source in enumerate(sources)
        ],
        list(outputs),
    )


def gather(way: Way, outputs: Sequence[Tensors], sources: Tensors, opts: Any) -> Act:
    """Fill the root's list of tensors with those of all ranks."""
    source, root = readable("gather", one(sources)).contiguous(), root_of(way, opts)
    what = f"gather {short(source)} x {source.numel()} to rank {root}"
    kind = KINDS[source.element_size()]
    if way.rank != root:
        return way.act(
            opts,
            way.library(
                opts,
                what,
                lambda comm: Call(comm.Igatherv([memory(source), kind], None, root)),
                source,
            ),
            [],
        )
    parts = one(outputs)
    check_list(way, parts, "output")
    bounds = bounds_of(parts)
    whole = source.new_empty(bounds[-1])
    return way.act(
        opts,
        way.library(
            opts,
            what,
            lambda comm: Call(
                comm.Igatherv(
                    [memory(source), kind], [memory(whole), counts(bounds), bounds[:-1], kind], root
                )
            ),
            (source, whole),
        ),
        list(parts),
        lambda: divide(whole, bounds, parts),
    )


def gather_single(way: Way, output: torch.Tensor, source: torch.Tensor, opts: Any) -> Act:
    """Fill the root's `output` with the tensors of all ranks, one after the other."""
    if way.rank != root_of(way, opts):
        return gather(way, [], [source], opts)
    if output.numel() != source.numel() * way.size:
        raise UsageError(
            f"gather: the output has {output.numel()} elements; for an input of "
            f"{source.numel()} on each of {way.size} ranks it must have "
            f"{source.numel() * way.size}"
        )
    return gather(way, [list(output.view(way.size, source.numel()))], [source], opts)


def scatter(way: Way, outputs: Tensors, sources: Sequence[Tensors], opts: Any) -> Act:
    """Give each rank its tensor of the root's list."""
    output, root = one(outputs), root_of(way, opts)
    check_storage("scatter", output)
    mine = (
        output
        if output.is_contiguous()
        else torch.empty_like(output, memory_format=torch.contiguous_format)
    )
    what = f"scatter {short(output)} x {output.numel()} from rank {root}"
    kind = KINDS[output.element_size()]
    given, whole = None, None
    if way.rank == root:
        parts = one(sources)
        check_list(way, parts, "input")
        bounds = bounds_of(parts)
        whole = torch.cat([readable("scatter", part) for part in parts])
        given = [memory(whole), counts(bounds), bounds[:-1], kind]
    finish = None if mine is output else lambda: output.copy_(mine)
    return way.act(
        opts,
        way.library(
            opts,
            what,
            lambda comm: Call(comm.Iscatterv(given, [memory(mine), kind], root)),
            (mine, whole),
        ),
        [output],
        finish,
    )


def all_to_all_single(
    way: Way,
    output: torch.Tensor,
    source: torch.Tensor,
    output_splits: Sequence[int],
    input_splits: Sequence[int],
    opts: Any,
) -> Act:
    """Send rows of `source` to each rank, and fill `output` with what they send; splits: rows."""
    sent = rows(way, source, input_splits, "input")
    received = rows(way, output, output_splits, "output")
    mine = (
        output
        if output.is_contiguous()
        else torch.empty_like(output, memory_format=torch.contiguous_format)
    )
    flat = readable("all_to_all", source).contiguous()
    work = _all_to_all(way, mine, flat, received, sent, opts)
    return way.act(opts, work, [output], None if mine is output else lambda: output.copy_(mine))


def all_to_all(way: Way, outputs: Tensors, sources: Tensors, opts: Any) -> Act:
    """Send sources[r] to rank r, and fill outputs[r] with what it sends."""
    check_list(way, outputs, "output")
    check_list(way, sources, "input")
    bounds = bounds_of(outputs)
    whole = outputs[0].new_empty(bounds[-1])
    flat = torch.cat([readable("all_to_all", source) for source in sources])
    work = _all_to_all(way, whole, flat, bounds, bounds_of(sources), opts)
    return way.act(opts, work, list(outputs), lambda: divide(whole, bounds, outputs))


def _all_to_all(
    way: Way,
    output: torch.Tensor,
    flat: torch.Tensor,
    received: Sequence[int],
    sent: Sequence[int],
    opts: Any,
) -> Work:
    check_storage("all_to_all", output)
    what = f"all_to_all {short(flat)}"
    mine, room = counts(sent)[way.rank], counts(received)[way.rank]
    if mine != room or flat.element_size() != output.element_size():
        raise UsageError(
            f"all_to_all: rank {way.rank} sends itself {mine} of {short(flat)} and "
            f"expects {room} of {short(output)}; let input and output agree"
        )
    if flat.data_ptr() == output.data_ptr():  # what arrives would overwrite what has yet to leave
        flat = flat.clone()
    if beats_library(way.caller.nodes) and flat.is_cpu and output.is_cpu:
        source, target = (
            Blocks(x.data_ptr(), [x.element_size() * bound for bound in bounds])
            for x, bounds in ((flat, sent), (output, received))
        )
        return way.submit(
            opts, what, lambda work: Direct(way.caller, work, source, target, (flat, output))
        )
    kind = KINDS[flat.element_size()]
    return way.library(
        opts,
        what,
        lambda comm: Call(
            comm.Ialltoallv(
                [memory(flat), counts(sent), sent[:-1], kind],
                [memory(output), counts(received), received[:-1], kind],
            )
        ),
        (flat, output),
    )
