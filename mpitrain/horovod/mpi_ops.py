"""Verbs: Horovod's operations. Names, factors and process sets mean what they do there.

What ends in `_async` returns a handle for `poll` and `synchronize`;
what ends in `_` works in place.
Gradients pass through allreduce, allgather, broadcast, alltoall and reducescatter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.horovod.calls import OPS
from mpitrain.horovod.compression import Compression
from mpitrain.horovod.negotiation import Handle, Request
from mpitrain.horovod.process_sets import ProcessSet, global_process_set

Tensor = torch.Tensor
Average, Sum, Min, Max, Product, Adasum = "Average", "Sum", "Min", "Max", "Product", "Adasum"


def poll(handle: Handle) -> bool:
    """Say whether an operation is done. If it is not, this waits until every rank asks for one."""
    return bool(handle.rounds.look(handle))


def synchronize(handle: Any) -> Any:
    """Return the result of an operation, once it is done."""
    return handle.rounds.finish(handle)


def join(device: int = -1) -> int:
    """Take part with zeros in what the others do, until all have joined; return who was last."""
    return int(global_process_set.rounds.join())


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Return when every rank has called it."""
    synchronize(_ask("barrier", None, [], (), process_set))


# -- allreduce -------------------------------------------------------------------------------------


def grouped_allreduce_async_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Begin to combine tensors over the ranks, in place; return a handle."""
    options = _op(average, op), float(prescale_factor), float(postscale_factor)
    return _ask(
        "allreduce",
        name,
        [x.detach() for x in tensors],
        options,
        process_set,
        lambda _: list(tensors),
    )


def grouped_allreduce_(tensors: Sequence[Tensor], *arguments: Any, **more: Any) -> list[Tensor]:
    """Combine tensors over the ranks, in place."""
    return list(synchronize(grouped_allreduce_async_(tensors, *arguments, **more)))


def grouped_allreduce_async(tensors: Sequence[Tensor], *arguments: Any, **more: Any) -> Any:
    """Begin to combine copies of tensors over the ranks; return a handle."""
    return grouped_allreduce_async_([x.detach().clone() for x in tensors], *arguments, **more)


def grouped_allreduce(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Tensor]:
    """Return tensors combined over the ranks."""
    options: dict[str, Any] = {
        "op": _op(average, op),
        "prescale_factor": prescale_factor,
        "postscale_factor": postscale_factor,
        "process_set": process_set,
    }
    small, kept = zip(*map(compression.compress, tensors), strict=True)
    results = _through(
        lambda *parts: synchronize(grouped_allreduce_async(parts, name=name, **options)),
        lambda *gradients: grouped_allreduce(gradients, **options),
        *small,
    )
    return [compression.decompress(x, ctx) for x, ctx in zip(results, kept, strict=True)]


def allreduce_async_(tensor: Tensor, *arguments: Any, **more: Any) -> Any:
    """Begin to combine a tensor over the ranks, in place; return a handle."""
    return _first(grouped_allreduce_async_([tensor], *arguments, **more))


def allreduce_(tensor: Tensor, *arguments: Any, **more: Any) -> Tensor:
    """Combine a tensor over the ranks, in place."""
    return grouped_allreduce_([tensor], *arguments, **more)[0]


def allreduce_async(tensor: Tensor, *arguments: Any, **more: Any) -> Any:
    """Begin to combine a copy of a tensor over the ranks; return a handle."""
    return _first(grouped_allreduce_async([tensor], *arguments, **more))


def allreduce(tensor: Tensor, *arguments: Any, **more: Any) -> Tensor:
    """Return a tensor combined over the ranks; the arguments are those of grouped_allreduce."""
    return grouped_allreduce([tensor], *arguments, **more)[0]


def sparse_allreduce_async(
    tensor: Tensor, name: str | None, op: str, process_set: ProcessSet = global_process_set
) -> Callable[[], Tensor]:
    """Begin to sum or average a sparse COO tensor; return a function that waits for the result."""
    if op not in (Sum, Average) or not tensor.is_sparse:
        raise UsageError(
            f"sparse_allreduce_async: op={op!r}, layout {tensor.layout}; give Sum or "
            "Average, and a sparse COO tensor"
        )
    local = tensor.detach().coalesce()
    # two requests, because a rank that has joined makes all tensors of one with the same dtype
    rows = allgather_async(local.indices().t(), name and f"{name} (indices)", process_set)
    values = allgather_async(local.values(), name and f"{name} (values)", process_set)

    def wait() -> Tensor:
        total = torch.sparse_coo_tensor(
            synchronize(rows).t(), synchronize(values), local.shape, check_invariants=False
        ).coalesce()
        return total if op == Sum else total / process_set.size()

    return wait


# -- the others ------------------------------------------------------------------------------------


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Begin to join the rows of all ranks' tensors; return a handle."""
    _check_rows("allgather", *tensors)
    return _ask("allgather", name, [x.detach() for x in tensors], (), process_set, rows=True)


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Tensor]:
    """Return the joined rows of all ranks' tensors."""

    def back(*gradients: Tensor) -> list[Tensor]:
        means = grouped_allreduce(gradients, process_set=process_set)
        counts = grouped_allgather(
            [torch.tensor([len(x)]) for x in tensors], process_set=process_set
        )
        place = process_set.rank()
        return [
            mean.split(count.tolist())[place] for mean, count in zip(means, counts, strict=True)
        ]

    return _through(
        lambda *parts: synchronize(grouped_allgather_async(parts, name, process_set)),
        back,
        *tensors,
    )


def allgather_async(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Begin to join the rows of all ranks; return a handle."""
    return _first(grouped_allgather_async([tensor], name, process_set))


def allgather(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensor:
    """Return the joined rows of all ranks, which may have different numbers of them."""
    return grouped_allgather([tensor], name, process_set)[0]


def broadcast_async_(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Begin to overwrite a tensor with the root's; return a handle. root_rank: among all ranks."""
    return _ask(
        "broadcast",
        name,
        [tensor.detach()],
        (process_set.place_of(root_rank),),
        process_set,
        lambda _: tensor,
    )


def broadcast_(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Overwrite a tensor with the root's."""
    result: Tensor = synchronize(broadcast_async_(tensor, root_rank, name, process_set))
    return result


def broadcast_async(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Begin to fetch the root's tensor; return a handle."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def broadcast(
    tensor: Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Tensor:
    """Return the root's tensor."""

    def back(gradient: Tensor) -> list[Tensor]:
        mean = allreduce(gradient, process_set=process_set)
        return [mean if global_process_set.rank() == root_rank else mean * 0]

    return _through(
        lambda x: [synchronize(broadcast_async(x, root_rank, name, process_set))], back, tensor
    )[0]


def alltoall_async(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Begin to send rows to each rank; return a handle. splits: how many, equally many if None."""
    size = process_set.size()
    _check_rows("alltoall", tensor)
    if splits is None and len(tensor) % size:
        raise UsageError(
            f"alltoall: {len(tensor)} rows are not divisible by {size} ranks; pass splits"
        )
    counts = torch.as_tensor([len(tensor) // size] * size if splits is None else splits)
    if len(counts) != size or int(counts.sum()) != len(tensor):
        raise UsageError(
            f"alltoall: splits={counts.tolist()} for {len(tensor)} rows and {size} ranks"
        )
    return _ask(
        "alltoall",
        name,
        [tensor.detach(), counts.long().cpu()],
        (),
        process_set,
        (lambda both: both[0]) if splits is None else None,
        rows=True,
    )


def alltoall(
    tensor: Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return the rows that all ranks send to this one; with splits also how many each has sent."""
    counts: list[Tensor] = []
    _check_rows("alltoall", tensor)

    def forward(x: Tensor) -> list[Tensor]:
        even = [len(x) // process_set.size()] * process_set.size()
        output, received = synchronize(
            alltoall_async(
                x, even if splits is None and len(x) % len(even) == 0 else splits, name, process_set
            )
        )
        counts.append(received)
        return [output]

    output = _through(
        forward,
        lambda gradient: [alltoall(gradient, counts[0], process_set=process_set)[0]],
        tensor,
    )[0]
    return output if splits is None else (output, counts[0])


def grouped_reducescatter_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    op: str = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    """Begin to combine tensors over the ranks and to divide their rows; return a handle."""
    if op == Adasum:
        raise UsageError(
            f"reducescatter: op={op!r} needs whole tensors; use allreduce, or one of "
            f"{', '.join(OPS)}"
        )
    options = _op(None, op), float(prescale_factor), float(postscale_factor)
    return _ask("reducescatter", name, [x.detach().clone() for x in tensors], options, process_set)


def grouped_reducescatter(
    tensors: Sequence[Tensor],
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Tensor]:
    """Return this rank's rows of tensors combined over the ranks."""
    small, kept = zip(*map(compression.compress, tensors), strict=True)
    factor = prescale_factor * postscale_factor

    def back(*gradients: Tensor) -> list[Tensor]:
        whole = grouped_allgather(list(gradients), process_set=process_set)
        # Horovod's convention, which is the number of ranks times the derivative
        return [x * factor * (process_set.size() if op == Sum else 1) for x in whole]

    results = _through(
        lambda *parts: synchronize(
            grouped_reducescatter_async(
                parts, name, op, process_set, prescale_factor, postscale_factor
            )
        ),
        back,
        *small,
    )
    return [compression.decompress(x, ctx) for x, ctx in zip(results, kept, strict=True)]


def reducescatter_async(tensor: Tensor, *arguments: Any, **more: Any) -> Any:
    """Begin to combine a tensor over the ranks and to divide its rows; return a handle."""
    return _first(grouped_reducescatter_async([tensor], *arguments, **more))


def reducescatter(tensor: Tensor, *arguments: Any, **more: Any) -> Tensor:
    """Return this rank's rows of a tensor combined over the ranks."""
    return grouped_reducescatter([tensor], *arguments, **more)[0]


# -- how they ask ----------------------------------------------------------------------------------


def _op(average: bool | None, op: str | None) -> str:
    if average is not None and op is not None:
        raise UsageError(f"average={average!r} and op={op!r} say the same: give op")
    op = op or (Sum if average is False else Average)
    if op not in (*OPS, Adasum):
        raise UsageError(f"op={op!r}: choose one of {', '.join((*OPS, Adasum))}")
    return op


def _check_rows(kind: str, *tensors: Tensor) -> None:
    if not all(x.dim() for x in tensors):
        raise UsageError(f"{kind}: a tensor without dimensions has no rows; pass x.view(1)")


def _ask(
    kind: str,
    name: str | None,
    tensors: list[Tensor],
    options: tuple[Any, ...],
    process_set: ProcessSet,
    finish: Callable[[Any], Any] | None = None,
    rows: bool = False,
) -> Any:
    """Ask for an operation; return its handle. rows: their number is each rank's own affair."""
    shapes = tuple((0, *x.shape[1:]) if rows else tuple(x.shape) for x in tensors)
    request = Request(kind, tensors[0].dtype if tensors else None, shapes, options)
    rounds = process_set.rounds
    handle = rounds.put(name, request, tensors)
    handle.rounds, handle.finish = rounds, finish
    return handle


def _first(handle: Any) -> Any:
    """Let a handle of several results give the first."""
    before = handle.finish
    handle.finish = lambda result: (before(result) if before else result)[0]
    return handle


class _Through(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, call: Callable[..., Any], back: Callable[..., Any], *tensors: Any) -> Any:
        ctx.back = back
        return tuple(call(*tensors))

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return None, None, *ctx.back(*(gradient.contiguous() for gradient in gradients))


def _through(call: Callable[..., Any], back: Callable[..., Any], *tensors: Tensor) -> list[Tensor]:
    """Return call(*tensors); gradients pass by back(*gradients)."""
    if torch.is_grad_enabled() and any(x.requires_grad for x in tensors):
        return list(_Through.apply(call, back, *tensors))
    return list(call(*tensors))
