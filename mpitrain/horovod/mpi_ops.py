"""Horovod's tensor collectives. All ranks of the process set must call them.

A name that ends in `_async` returns a handle for `poll` and `synchronize`; one that ends in `_`
works in place; `grouped_` takes a list of tensors. The plain forms are differentiable.
"""

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor

from mpitrain.errors import UsageError
from mpitrain.horovod.compression import Compression, TensorCompressor, check_compression
from mpitrain.horovod.negotiation import Handle, OpRequest
from mpitrain.horovod.operations import OPS
from mpitrain.horovod.process_sets import ProcessSet
from mpitrain.horovod.process_sets import global_process_set as WORLD  # the default everywhere
from mpitrain.utils.torch_compat import never_compile

Average, Sum, Min, Max, Product, Adasum = "Average", "Sum", "Min", "Max", "Product", "Adasum"


@never_compile
def poll(handle: Handle) -> bool:
    """Return whether an operation is done. If not, wait until every rank polls or waits."""
    return handle.negotiator.poll(handle)


@never_compile
def synchronize(handle: Handle) -> Any:
    """Wait for an operation and return its result."""
    return handle.negotiator.wait(handle)


@never_compile
def join(device: int = -1) -> int:
    """Contribute zeros to collectives until all ranks have joined; return the last to join."""
    return WORLD.negotiator.join()


def barrier(process_set: ProcessSet = WORLD) -> None:
    """Wait for all ranks."""
    synchronize(_enqueue("barrier", None, [], (), process_set))


def discard_buckets(process_set: ProcessSet) -> None:
    """Complete the buckets that optimizers have in flight, and drop the results."""
    synchronize(_enqueue("discard_buckets", "buckets in flight", [], (), process_set))


def grouped_allreduce_async_(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = WORLD,
) -> Handle:
    """Start `grouped_allreduce` in place, without compression."""
    options = _resolve_op(average, op), float(prescale_factor), float(postscale_factor)
    return _enqueue("allreduce", name, tensors, options, process_set, lambda _: list(tensors))


def grouped_allreduce_(tensors: Sequence[Tensor], *args: Any, **kwargs: Any) -> list[Tensor]:
    """Run `grouped_allreduce` in place, without compression."""
    return synchronize(grouped_allreduce_async_(tensors, *args, **kwargs))


def grouped_allreduce_async(tensors: Sequence[Tensor], *args: Any, **kwargs: Any) -> Handle:
    """Start `grouped_allreduce`, without compression."""
    return grouped_allreduce_async_([x.detach().clone() for x in tensors], *args, **kwargs)


def grouped_allreduce(
    tensors: Sequence[Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: TensorCompressor = Compression.none,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = WORLD,
) -> list[Tensor]:
    """Return the tensors reduced over the ranks.

    Args:
        average: the old form of `op`: True for Average, False for Sum.
        name: matches the operation across ranks; without it, the order of the calls does.
        op: Average (default), Sum, Min, Max, Product or Adasum.
        prescale_factor: multiplies the inputs; `postscale_factor` multiplies the results.
    """
    options = _resolve_op(average, op), prescale_factor, postscale_factor, process_set
    return _differentiable(
        lambda *inputs: synchronize(grouped_allreduce_async(inputs, None, name, *options)),
        lambda *grads: grouped_allreduce(grads, None, None, Compression.none, *options),
        tensors,
        compression,
    )


def allreduce_async_(tensor: Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start `allreduce` in place, without compression."""
    return _first(grouped_allreduce_async_([tensor], *args, **kwargs))


def allreduce_(tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Run `allreduce` in place, without compression."""
    return grouped_allreduce_([tensor], *args, **kwargs)[0]


def allreduce_async(tensor: Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start `allreduce`, without compression."""
    return _first(grouped_allreduce_async([tensor], *args, **kwargs))


def allreduce(tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Return a tensor reduced over the ranks. Takes the arguments of `grouped_allreduce`."""
    return grouped_allreduce([tensor], *args, **kwargs)[0]


def sparse_allreduce_async(
    tensor: Tensor, name: str | None, op: str, process_set: ProcessSet = WORLD
) -> Callable[[], Tensor]:
    """Start to sum or average a sparse COO tensor; return a function that waits for the result."""
    if op not in (Sum, Average) or not tensor.is_sparse:
        raise UsageError(
            f"sparse_allreduce_async: op={op!r}, layout {tensor.layout}; give Sum or "
            "Average, and a sparse COO tensor"
        )
    local = tensor.detach().coalesce()
    # Two requests, because a rank that has joined creates all tensors of one with the same dtype.
    rows = allgather_async(local.indices().t(), name and f"{name} (indices)", process_set)
    values = allgather_async(local.values(), name and f"{name} (values)", process_set)

    def wait() -> Tensor:
        gathered = synchronize(rows).t(), synchronize(values)
        total = torch.sparse_coo_tensor(*gathered, local.shape, check_invariants=False).coalesce()
        return total if op == Sum else total / process_set.size()

    return wait


def without_sparse_suffix(name: str) -> str:
    """Return the name from which `sparse_allreduce_async` has made that of a request."""
    return name.removesuffix(" (indices)").removesuffix(" (values)")


def grouped_allgather_async(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = WORLD
) -> Handle:
    """Start `grouped_allgather`."""
    _check_rows("allgather", *tensors)
    rows = tuple(x.shape[0] for x in tensors)
    return _enqueue("allgather", name, tensors, (), process_set, rows=rows)


def grouped_allgather(
    tensors: Sequence[Tensor], name: str | None = None, process_set: ProcessSet = WORLD
) -> list[Tensor]:
    """Return the `allgather` of each tensor."""

    def forward(*inputs: Tensor) -> list[Tensor]:
        return synchronize(grouped_allgather_async(inputs, name, process_set))

    def backward(*grads: Tensor) -> list[Tensor]:
        means = grouped_allreduce(grads, process_set=process_set)
        rank = process_set.rank()
        counts = grouped_allgather([torch.tensor([len(x)]) for x in tensors], None, process_set)
        return [mean.split(count.tolist())[rank] for mean, count in zip(means, counts, strict=True)]

    return _differentiable(forward, backward, tensors)


def allgather_async(
    tensor: Tensor, name: str | None = None, process_set: ProcessSet = WORLD
) -> Handle:
    """Start `allgather`."""
    return _first(grouped_allgather_async([tensor], name, process_set))


def allgather(tensor: Tensor, name: str | None = None, process_set: ProcessSet = WORLD) -> Tensor:
    """Concatenate all ranks' tensors along dimension 0, whose size may differ between them."""
    return grouped_allgather([tensor], name, process_set)[0]


def broadcast_async_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = WORLD
) -> Handle:
    """Start `broadcast` in place."""
    options = (process_set.index_of(root_rank),)
    return _enqueue("broadcast", name, [tensor], options, process_set, lambda _: tensor)


def broadcast_(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = WORLD
) -> Tensor:
    """Run `broadcast` in place."""
    return synchronize(broadcast_async_(tensor, root_rank, name, process_set))


def broadcast_async(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = WORLD
) -> Handle:
    """Start `broadcast`."""
    return broadcast_async_(tensor.detach().clone(), root_rank, name, process_set)


def broadcast(
    tensor: Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = WORLD
) -> Tensor:
    """Return the tensor of `root_rank`, which is a global rank also in a process set."""

    def forward(x: Tensor) -> list[Tensor]:
        return [synchronize(broadcast_async(x, root_rank, name, process_set))]

    def backward(grad: Tensor) -> list[Tensor]:
        mean = allreduce(grad, process_set=process_set)
        return [mean if WORLD.rank() == root_rank else mean * 0]

    return _differentiable(forward, backward, [tensor])[0]


def alltoall_async(
    tensor: Tensor, splits: Any = None, name: str | None = None, process_set: ProcessSet = WORLD
) -> Handle:
    """Start `alltoall`."""
    _check_rows("alltoall", tensor)
    rows, size = tensor.shape[0], process_set.size()
    if splits is None:
        if rows % size:
            raise UsageError(f"alltoall: {size} ranks do not divide {rows} rows; pass splits")
        counts = (rows // size,) * size
        return _enqueue("alltoall", name, [tensor], (), process_set, itemgetter(0), counts)
    counts = tuple(map(int, splits.tolist() if isinstance(splits, Tensor) else splits))
    if len(counts) != size or sum(counts) != rows or min(counts) < 0:
        raise UsageError(f"alltoall: splits={list(counts)} for {rows} rows and {size} ranks")
    return _enqueue("alltoall", name, [tensor], (), process_set, _with_counts, counts)


def _with_counts(result: list[Any]) -> tuple[Tensor, Tensor]:
    return result[0], torch.tensor(result[1], device="cpu")


def alltoall(
    tensor: Tensor, splits: Any = None, name: str | None = None, process_set: ProcessSet = WORLD
) -> Any:
    """Send splits[r] rows to rank r, or equal shares, and return the received rows.

    With `splits`, the result is a pair: the rows, and how many each rank has sent.
    """
    _check_rows("alltoall", tensor)
    received: Any = None

    def forward(x: Tensor) -> list[Tensor]:
        nonlocal received
        handle = alltoall_async(x, splits, name, process_set)
        handle.finish = None  # backward needs the counts, also without `splits`
        output, received = synchronize(handle)
        return [output]

    def backward(grad: Tensor) -> list[Tensor]:
        return [alltoall(grad, received, process_set=process_set)[0]]

    output = _differentiable(forward, backward, [tensor])[0]
    return output if splits is None else _with_counts([output, received])


def grouped_reducescatter_async(
    tensors: Sequence[Tensor],
    name: str | None = None,
    op: str = Average,
    process_set: ProcessSet = WORLD,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start `grouped_reducescatter`, without compression."""
    if op == Adasum:
        raise UsageError(
            f"reducescatter: op={op!r} needs whole tensors; use allreduce, or {', '.join(OPS)}"
        )
    options = _resolve_op(None, op), float(prescale_factor), float(postscale_factor)
    return _enqueue("reducescatter", name, tensors, options, process_set)


def grouped_reducescatter(
    tensors: Sequence[Tensor],
    name: str | None = None,
    compression: TensorCompressor = Compression.none,
    op: str = Average,
    process_set: ProcessSet = WORLD,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[Tensor]:
    """Reduce the tensors over the ranks, and return this rank's rows of each."""

    def forward(*inputs: Tensor) -> list[Tensor]:
        factors = prescale_factor, postscale_factor
        return synchronize(grouped_reducescatter_async(inputs, name, op, process_set, *factors))

    def backward(*grads: Tensor) -> list[Tensor]:
        # Horovod's convention, which is the number of ranks times the derivative
        factor, ranks = prescale_factor * postscale_factor, process_set.size() if op == Sum else 1
        return [x * factor * ranks for x in grouped_allgather(grads, process_set=process_set)]

    return _differentiable(forward, backward, tensors, compression)


def reducescatter_async(tensor: Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start `reducescatter`, without compression."""
    return _first(grouped_reducescatter_async([tensor], *args, **kwargs))


def reducescatter(tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Run `grouped_reducescatter` on one tensor."""
    return grouped_reducescatter([tensor], *args, **kwargs)[0]


def _resolve_op(average: bool | None, op: str | None) -> str:
    if average is not None and op is not None:
        raise UsageError(f"both average={average!r} and op={op!r} are given; give only op")
    op = op or (Sum if average is False else Average)
    if op not in (*OPS, Adasum):
        raise UsageError(f"op={op!r}: choose one of {', '.join((*OPS, Adasum))}")
    return op


def _check_rows(kind: str, *tensors: Tensor) -> None:
    if not all(x.dim() for x in tensors):
        raise UsageError(f"{kind}: a tensor without dimensions has no rows; pass x.view(1)")


@never_compile
def _enqueue(
    kind: str,
    name: str | None,
    tensors: Sequence[Tensor],
    options: tuple[Any, ...],
    process_set: ProcessSet,
    finish: Callable[[Any], Any] | None = None,
    rows: tuple[int, ...] = (),
) -> Handle:
    detached, negotiator = [x.detach() for x in tensors], process_set.negotiator
    shapes = tuple((0, *x.shape[1:]) if rows else tuple(x.shape) for x in detached)
    request = OpRequest(kind, detached[0].dtype if detached else None, shapes, options)
    return negotiator.enqueue(name, Handle(request, detached, negotiator, finish, rows))


@never_compile
def _first(handle: Handle) -> Handle:
    """Make a handle of several results return only the first."""
    finish = handle.finish
    handle.finish = lambda result: (finish(result) if finish else result)[0]
    return handle


class _Collective(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, forward: Any, backward: Any, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.backward_fn = backward
        return tuple(forward(*tensors))

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        return None, None, *ctx.backward_fn(*(grad.contiguous() for grad in grads))


@never_compile
def _differentiable(
    forward: Callable[..., list[Tensor]],
    backward: Callable[..., list[Tensor]],
    tensors: Sequence[Tensor],
    compression: TensorCompressor = Compression.none,
) -> list[Tensor]:
    """Apply `forward` to the compressed tensors, with `backward` as its derivative."""
    check_compression(compression)
    compressed = [compression.compress(x) for x in tensors]
    inputs = [x for x, _ in compressed]
    tracked = torch.is_grad_enabled() and any(x.requires_grad for x in inputs)
    outputs = _Collective.apply(forward, backward, *inputs) if tracked else forward(*inputs)
    return [compression.decompress(x, ctx) for x, (_, ctx) in zip(outputs, compressed, strict=True)]
