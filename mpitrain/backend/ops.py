"""The collectives of a process group, with the semantics of torch.distributed.

Tensors may be strided and of any dtype. Arguments are checked before anything is sent. Where the
engine has no algorithm, the MPI library's collective is used, on host memory.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from mpi4py import MPI
from torch import Tensor
from torch.distributed import ReduceOp

from mpitrain.backend.context import Context
from mpitrain.backend.host_staging import in_stream_order, receive_buffer, to_host
from mpitrain.backend.matching import in_order, start_check
from mpitrain.backend.work import AsyncWork, Finish, combine_works
from mpitrain.errors import UsageError
from mpitrain.executors.engine import all_to_all as engine_all_to_all
from mpitrain.executors.engine.out_of_place import RankBlocks, overlap
from mpitrain.executors.runners.dtypes import DTYPES, OPS
from mpitrain.executors.runners.spans import Span, check_one, empty_like, plain_span

Tensors = Sequence[Tensor]
Lists = Sequence[Tensors]
Splits = Sequence[int]  # rows per rank; empty for equal chunks
Bounds = tuple[int, ...]  # where each rank's chunk of a flat tensor starts, and the last one ends
# by the size of an element
MPI_TYPES = {1: MPI.BYTE, 2: MPI.INT16_T, 4: MPI.INT32_T, 8: MPI.INT64_T, 16: MPI.C_DOUBLE_COMPLEX}
OP_NAMES = {
    hash(ReduceOp.SUM): "sum",
    hash(ReduceOp.AVG): "mean",
    hash(ReduceOp.PRODUCT): "prod",
    hash(ReduceOp.MIN): "min",
    hash(ReduceOp.MAX): "max",
    hash(ReduceOp.BAND): "and",
    hash(ReduceOp.BOR): "or",
    hash(ReduceOp.BXOR): "xor",
    hash(ReduceOp.PREMUL_SUM): "premul",
}
BITWISE = {"and": torch.bitwise_and, "or": torch.bitwise_or, "xor": torch.bitwise_xor}
# Dtypes that the engine lacks are moved as one of the same size, and reduced in a wider one.
_FLOAT8 = torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2, torch.float8_e5m2fnuz
SAME_SIZE = {torch.uint16: torch.int16, torch.uint32: torch.int32, torch.uint64: torch.int64}
SAME_SIZE |= dict.fromkeys(_FLOAT8, torch.uint8)
WIDER = {torch.uint16: torch.int32, torch.uint32: torch.int64, torch.uint64: torch.int64}
WIDER |= dict.fromkeys(_FLOAT8, torch.float32)


class Reduction(NamedTuple):
    """An engine operator, with the local steps before and after it."""

    op: str
    before: Callable[[Tensor], Tensor] | None = None  # returns the operand
    after: Callable[[Tensor], Any] | None = None  # changes the result in place

    @property
    def plain(self) -> bool:
        """Whether the engine's operator is all that is needed."""
        return self.before is None and self.after is None and self.op not in BITWISE

    def operand(self, x: Tensor) -> Tensor:
        return x if self.before is None else self.before(x)

    def store(self, result: Tensor, output: Tensor) -> None:
        if self.after is not None:
            self.after(result)
        if result is not output:
            output.copy_(result.view_as(output))


_PLAIN = {name: Reduction(name) for name in OPS}


def reduction(op: Any, dtype: torch.dtype, size: int) -> Reduction:
    """Return how `size` ranks reduce tensors of `dtype` with torch's `op`."""
    name = OP_NAMES[hash(op)]
    if name in _PLAIN and dtype.is_floating_point and dtype not in WIDER:  # most calls
        return _PLAIN[name]
    wide = WIDER.get(dtype, dtype)
    integral = not (dtype.is_floating_point or dtype.is_complex)
    if name in BITWISE:
        if not integral:
            raise UsageError(f"{op} of {dtype}: bitwise operators need an integer dtype")
        return Reduction(name)
    if name == "premul":
        factor = op.__getstate__()[1]
        return Reduction("sum", lambda x: (x.to(wide) * factor).to(wide))
    if dtype is torch.uint64 and name in ("min", "max"):
        raise UsageError(f"{op} of {dtype}: convert to int64 first, if the values fit")
    widen = (lambda x: x.to(wide)) if dtype in WIDER else None
    if name == "mean" and integral:
        return Reduction("sum", widen, lambda x: x.div_(size, rounding_mode="trunc"))
    return Reduction(name, widen)


def as_supported(x: Tensor) -> Tensor:
    """Return `x`, or a view of it with a dtype that the engine can move."""
    return x.view(SAME_SIZE[x.dtype]) if x.dtype in SAME_SIZE else x


def all_reduce(ctx: Context, tensors: Tensors, opts: Any) -> AsyncWork:
    how = reduction(opts.reduceOp, tensors[0].dtype, ctx.size)
    if len(tensors) > 1:
        if how.plain and len({x.dtype for x in tensors}) == 1:
            work = ctx.start(opts, "all_reduce", list(tensors), how.op)
            return ctx.wrap(opts, work, list(tensors))
        return combine_works([all_reduce(ctx, [x], opts) for x in tensors], list(tensors))
    x = tensors[0]
    if x.is_sparse:
        return _sparse_all_reduce(ctx, x, how, opts)
    if how.op in BITWISE:
        return _bitwise_reduce(ctx, x, x, slice(None), how.op, opts)
    operand = how.operand(x)
    work = ctx.start(opts, "all_reduce", operand, how.op)
    return ctx.wrap(opts, work, [x], None if how.plain else lambda: how.store(operand, x))


def _bitwise_reduce(
    ctx: Context, output: Tensor, source: Tensor, chunk: slice, op: str, opts: Any
) -> AsyncWork:
    """Gather all ranks' values and reduce `chunk` locally: the engine has no bitwise operators."""
    gathered = source.new_empty((ctx.size, source.numel()))
    gathered[ctx.rank] = source.reshape(-1)

    def finish() -> None:
        result = gathered[0, chunk].clone()
        for row in gathered[1:, chunk]:
            BITWISE[op](result, row, out=result)
        output.copy_(result.view_as(output))

    return ctx.wrap(opts, ctx.start(opts, "all_gather", as_supported(gathered)), [output], finish)


def _sparse_all_reduce(ctx: Context, x: Tensor, how: Reduction, opts: Any) -> AsyncWork:
    """Gather all indices and values. Always blocks, because the sizes must be known first."""
    if how.op not in ("sum", "mean") or not how.plain:
        raise UsageError(f"{opts.reduceOp} of a sparse tensor: only SUM and AVG are supported")
    local = x.coalesce()
    nnz = torch.zeros(ctx.size, dtype=torch.int64)
    nnz[ctx.rank] = len(local.values())
    ctx.wrap(opts, ctx.start(opts, "all_reduce", nnz, "sum"), []).wait()
    ends = [0, *nnz.cumsum(0).tolist()]

    def gather_rows(rows: Tensor) -> Tensor:
        gathered = rows.new_empty((ends[-1], *rows.shape[1:]))
        gathered[ends[ctx.rank] : ends[ctx.rank + 1]] = rows
        bounds = tuple(end * rows.shape[1:].numel() for end in ends)
        ctx.wrap(opts, ctx.start(opts, "all_gather", gathered, bounds=bounds), []).wait()
        return gathered

    indices = gather_rows(local.indices().t()).t()
    values = gather_rows(local.values())
    total = torch.sparse_coo_tensor(indices, values, x.shape, check_invariants=False).coalesce()
    x.copy_(total / ctx.size if how.op == "mean" else total)
    return AsyncWork([], [x])


def reduce(ctx: Context, tensors: Tensors, opts: Any) -> AsyncWork:
    x, root = single(tensors), opts.rootRank
    target = x if ctx.rank == root else x.clone()  # the other ranks keep their values
    how = reduction(opts.reduceOp, x.dtype, ctx.size)
    if how.op in BITWISE:
        return all_reduce(ctx, [target], opts)
    operand = how.operand(target)
    work = ctx.start(opts, "reduce", operand, how.op, root)
    return ctx.wrap(opts, work, [x], (lambda: how.store(operand, x)) if target is x else None)


def reduce_scatter_single(ctx: Context, output: Tensor, source: Tensor, opts: Any) -> AsyncWork:
    if source.numel() != output.numel() * ctx.size or source.dtype != output.dtype:
        raise UsageError(
            f"reduce_scatter: the input has {_describe(source)}; for an output of "
            f"{_describe(output)} on {ctx.size} ranks it must have {output.numel() * ctx.size}"
        )
    return reduce_scatter_chunks(ctx, output, source, None, opts)


def reduce_scatter(ctx: Context, outputs: Tensors, sources: Lists, opts: Any) -> AsyncWork:
    output, chunks = single(outputs), single(sources)
    check_list(ctx, chunks, "input")
    if chunks[ctx.rank].numel() != output.numel():
        sizes = f"{output.numel()} elements, and this rank's input {chunks[ctx.rank].numel()}"
        raise UsageError(f"reduce_scatter: the output has {sizes}")
    return reduce_scatter_chunks(ctx, output, list(chunks), bounds_of(chunks), opts)


def reduce_scatter_coalesced(
    ctx: Context, outputs: Tensors, sources: Tensors, opts: Any
) -> AsyncWork:
    works = [reduce_scatter_single(ctx, *pair, opts) for pair in zip(outputs, sources, strict=True)]
    return combine_works(works, list(outputs))


def reduce_scatter_chunks(
    ctx: Context, output: Tensor, source: Tensor | list[Tensor], bounds: Bounds | None, opts: Any
) -> AsyncWork:
    """Reduce the chunks of `source`, which stays unchanged. Without `bounds` they are equal."""
    how = reduction(opts.reduceOp, output.dtype, ctx.size)
    arguments = output, source, how.op, bounds
    if how.plain and (work := ctx.start_with_chunks(opts, "reduce_scatter", *arguments)):
        return ctx.wrap(opts, work, [output])
    if isinstance(source, list):
        flat = torch.cat([_flat_input("reduce_scatter", chunk) for chunk in source])
        how = reduction(opts.reduceOp, flat.dtype, ctx.size)
    else:
        flat = _flat_input("reduce_scatter", source)
    start = bounds[ctx.rank] if bounds else ctx.rank * output.numel()
    chunk = slice(start, start + output.numel())
    if how.op in BITWISE:
        return _bitwise_reduce(ctx, output, flat, chunk, how.op, opts)
    needs_copy = bounds or opts.asyncOp or not how.plain
    if not needs_copy and (on_gpu := ctx.reduce_scatter_on_gpu(opts, output, flat, how.op)):
        return ctx.wrap(opts, on_gpu, [output])
    operand = how.operand(flat)
    if operand is flat and not isinstance(source, list):
        operand = empty_like(flat, flat.shape).copy_(flat.detach())
    work = ctx.start(opts, "reduce_scatter", operand, how.op, bounds=bounds)
    return ctx.wrap(opts, work, [output], lambda: how.store(operand[chunk], output))


def broadcast(ctx: Context, tensors: Tensors, opts: Any) -> AsyncWork:
    x = single(tensors)
    return ctx.wrap(opts, ctx.start(opts, "broadcast", as_supported(x), root=opts.rootRank), [x])


def all_gather_single(ctx: Context, output: Tensor, source: Tensor, opts: Any) -> AsyncWork:
    if output.numel() != source.numel() * ctx.size or source.dtype != output.dtype:
        raise UsageError(
            f"all_gather: the output has {_describe(output)}; for an input of "
            f"{_describe(source)} on {ctx.size} ranks it must have {source.numel() * ctx.size}"
        )
    return all_gather_chunks(ctx, output, source, None, opts)


def all_gather_chunks(
    ctx: Context, output: Tensor, source: Tensor, bounds: Bounds | None, opts: Any
) -> AsyncWork:
    """Fill the chunks of `output`. Without `bounds` they are equal."""
    if work := ctx.start_with_chunks(opts, "all_gather", source, output, None, bounds):
        return ctx.wrap(opts, work, [output])
    _check_storage("all_gather", output)
    source = _flat_input("all_gather", source)
    buffer, finish = _output_buffer(output)
    start = bounds[ctx.rank] if bounds else ctx.rank * source.numel()
    own_chunk = buffer.view(-1)[start : start + source.numel()]
    if own_chunk.data_ptr() != source.data_ptr():
        own_chunk.copy_(source)
    work = ctx.start(opts, "all_gather", as_supported(buffer), bounds=bounds)
    return ctx.wrap(opts, work, [output], finish)


def all_gather(ctx: Context, outputs: Lists, sources: Tensors, opts: Any) -> AsyncWork:
    """Gather tensors that may differ in length."""
    chunks, source = single(outputs), single(sources)
    check_list(ctx, chunks, "output")
    if chunks[ctx.rank].numel() != source.numel() or chunks[ctx.rank].dtype != source.dtype:
        raise UsageError(
            f"all_gather: this rank's input has {_describe(source)}, and its tensor in the "
            f"output list {_describe(chunks[ctx.rank])}"
        )
    bounds = bounds_of(chunks)
    if work := ctx.start_with_chunks(opts, "all_gather", source, list(chunks), None, bounds):
        return ctx.wrap(opts, work, list(chunks))
    flat = empty_like(source, (bounds[-1],))
    flat[bounds[ctx.rank] : bounds[ctx.rank + 1]] = _flat_input("all_gather", source)
    work = ctx.start(opts, "all_gather", as_supported(flat), bounds=bounds)
    return ctx.wrap(opts, work, list(chunks), lambda: copy_chunks(flat, bounds, chunks))


def all_gather_single_coalesced(
    ctx: Context, outputs: Tensors, sources: Tensors, opts: Any
) -> AsyncWork:
    works = [all_gather_single(ctx, *pair, opts) for pair in zip(outputs, sources, strict=True)]
    return combine_works(works, list(outputs))


def all_gather_coalesced(ctx: Context, outputs: Lists, sources: Tensors, opts: Any) -> AsyncWork:
    """Fill outputs[r][i] with rank r's sources[i]."""
    works = [all_gather(ctx, [[r[i] for r in outputs]], [x], opts) for i, x in enumerate(sources)]
    return combine_works(works, list(outputs))


def gather(ctx: Context, outputs: Lists, sources: Tensors, opts: Any) -> AsyncWork:
    root = root_of(ctx, opts)
    source = to_host(_flat_input("gather", single(sources)), "gather").contiguous()
    label = f"gather {dtype_name(source)} x {source.numel()} to rank {root}"
    send = _message(source)
    sent = [0] * ctx.size
    sent[root] = source.numel()
    if ctx.rank != root:
        check = start_check(ctx, opts, "gather", source.dtype, sent, expected=0)
        work = ctx.start_mpi(opts, label, lambda comm: comm.Igatherv(send, None, root), source)
        return ctx.wrap(opts, work, [], check)
    chunks = single(outputs)
    check_list(ctx, chunks, "output")
    bounds = bounds_of(chunks)
    flat = source.new_empty(bounds[-1])
    recv = _message(flat, bounds)
    finish = in_stream_order(chunks[0], "gather", lambda: copy_chunks(flat, bounds, chunks))
    check = start_check(ctx, opts, "gather", source.dtype, sent, expected=bounds[-1])
    work = ctx.start_mpi(opts, label, lambda comm: comm.Igatherv(send, recv, root), (source, flat))
    return ctx.wrap(opts, work, list(chunks), in_order(check, finish))


def gather_single(ctx: Context, output: Tensor, source: Tensor, opts: Any) -> AsyncWork:
    if ctx.rank != root_of(ctx, opts):
        return gather(ctx, [], [source], opts)
    if output.numel() != source.numel() * ctx.size:
        raise UsageError(
            f"gather: the output has {output.numel()} elements; for an input of "
            f"{source.numel()} on {ctx.size} ranks it must have {source.numel() * ctx.size}"
        )
    return gather(ctx, [list(output.view(ctx.size, source.numel()))], [source], opts)


def scatter(ctx: Context, outputs: Tensors, sources: Lists, opts: Any) -> AsyncWork:
    output = single(outputs)
    root = root_of(ctx, opts)
    _check_storage("scatter", output)
    buffer, finish = receive_buffer(output, "scatter")
    label = f"scatter {dtype_name(output)} x {output.numel()} from rank {root}"
    flat = None
    send = None
    sent = [0] * ctx.size
    recv = _message(buffer)
    if ctx.rank == root:
        chunks = single(sources)
        check_list(ctx, chunks, "input")
        flat = to_host(torch.cat([_flat_input("scatter", chunk) for chunk in chunks]), "scatter")
        sent = counts(bounds := bounds_of(chunks))
        send = [mpi_buffer(flat), sent, bounds[:-1], recv[-1]]
    check = start_check(ctx, opts, "scatter", output.dtype, sent, expected=output.numel())
    work = ctx.start_mpi(opts, label, lambda comm: comm.Iscatterv(send, recv, root), (buffer, flat))
    return ctx.wrap(opts, work, [output], in_order(check, finish))


def all_to_all_single(
    ctx: Context, output: Tensor, source: Tensor, out_splits: Splits, in_splits: Splits, opts: Any
) -> AsyncWork:
    return all_to_all_agreed(ctx, output, source, out_splits, in_splits, opts, compares=True)


def all_to_all_agreed(
    ctx: Context,
    output: Tensor,
    source: Tensor,
    out_splits: Splits,
    in_splits: Splits,
    opts: Any,
    compares: bool = False,
) -> AsyncWork:
    """Run `all_to_all_single` for ranks that know their dtypes and sizes to agree."""
    sent = row_bounds(ctx, source, in_splits, "input")
    received = row_bounds(ctx, output, out_splits, "output")
    equal = sent is None and received is None
    if equal and (work := ctx.repeat_all_to_all(opts, source, output)):
        return ctx.wrap(opts, work, [output])
    finish = None
    if not (target := plain_span(output)):
        _check_storage("all_to_all", output)
        buffer, finish = receive_buffer(output, "all_to_all")
        target = _bytes_span(buffer)
    flat = plain_span(source)
    if not flat or overlap((flat,), (target,)):
        flat = _host_input(_flat_input("all_to_all", source), target)
    blocks = (
        RankBlocks.of_span(flat, ctx.size, sent),
        RankBlocks.of_span(target, ctx.size, received),
    )
    check = _check_all_to_all(ctx, *blocks, source.dtype, opts) if compares else None
    work = ctx.start_all_to_all(opts, *blocks, equal)
    return ctx.wrap(opts, work, [output], in_order(check, finish))


def all_to_all(ctx: Context, outputs: Tensors, sources: Tensors, opts: Any) -> AsyncWork:
    check_list(ctx, outputs, "output")
    check_list(ctx, sources, "input")
    takes_lists = not engine_all_to_all.uses_library(ctx.caller, ctx.channel)
    finish = None
    target = RankBlocks.of_tensors(outputs) if takes_lists else None
    if target is None:
        bounds = bounds_of(outputs)
        _check_storage("all_to_all", outputs[0])
        buffer = torch.empty(bounds[-1], dtype=outputs[0].dtype, device="cpu")
        fill = partial(copy_chunks, buffer, bounds, outputs)
        finish = in_stream_order(outputs[0], "all_to_all", fill)
        target = RankBlocks.of_span(_bytes_span(buffer), ctx.size, bounds)
    # The inputs of an asynchronous call are copied, so the program may reuse them at once.
    source = RankBlocks.of_tensors(sources) if takes_lists else None
    if source is not None and (opts.asyncOp or overlap(source.spans, target.spans)):
        source = source.copy()
    if source is None:
        flat = torch.cat([_flat_input("all_to_all", x) for x in sources])
        span = _bytes_span(to_host(flat, "all_to_all"))
        source = RankBlocks.of_span(span, ctx.size, bounds_of(sources))
    check = _check_all_to_all(ctx, source, target, sources[0].dtype, opts)
    work = ctx.start_all_to_all(opts, source, target, equal=False)
    return ctx.wrap(opts, work, list(outputs), in_order(check, finish))


def _check_all_to_all(
    ctx: Context, source: RankBlocks, target: RankBlocks, dtype: torch.dtype, opts: Any
) -> Finish:
    """Compare the ranks' arguments, as `start_check` does. The slots do that themselves."""
    itemsize, rank = source.dtype.itemsize, ctx.rank
    if source.nbytes[rank] != target.nbytes[rank] or itemsize != target.dtype.itemsize:
        own = [f"{x.nbytes[rank] // x.dtype.itemsize} of {x.dtype.name}" for x in (source, target)]
        raise UsageError(
            f"all_to_all: rank {rank} sends itself {own[0]} and expects {own[1]}; input and "
            "output must agree"
        )
    if engine_all_to_all.uses_slots(ctx.caller, ctx.channel):
        return None
    sent = [nbytes // itemsize for nbytes in source.nbytes]
    return start_check(ctx, opts, "all_to_all", dtype, sent, sum(target.nbytes) // itemsize)


def _host_input(flat: Tensor, target: Span) -> Span:
    """Return `flat` in host memory that receiving into `target` does not overwrite."""
    span = _bytes_span(to_host(flat, "all_to_all").resolve_conj().resolve_neg().contiguous())
    return _bytes_span(span.owner.clone()) if overlap((span,), (target,)) else span


def _bytes_span(x: Tensor) -> Span:
    """Return the span of a contiguous host tensor of any dtype, whose bytes are only moved."""
    dtype = DTYPES.get(dtype_name(x)) or DTYPES[f"int{8 * x.element_size()}"]
    return Span(x.data_ptr(), x.numel(), dtype, x)


def single[T](per_device: Sequence[T]) -> T:
    """Unpack one of torch's lists that have an entry for each device of a process."""
    if len(per_device) != 1:
        raise UsageError(f"{len(per_device)} tensors for one operation; pass one per process")
    return per_device[0]


def root_of(ctx: Context, opts: Any) -> int:
    if not 0 <= opts.rootRank < ctx.size:
        raise UsageError(f"root={opts.rootRank}: give a rank from 0 to {ctx.size - 1}")
    return opts.rootRank


def check_list(ctx: Context, chunks: Tensors, what: str) -> None:
    if len(chunks) != ctx.size:
        raise UsageError(f"the {what} list has {len(chunks)} tensors; there are {ctx.size} ranks")


def bounds_of(chunks: Tensors) -> Bounds:
    return (0, *accumulate(chunk.numel() for chunk in chunks))


def counts(bounds: Bounds) -> list[int]:
    return [stop - start for start, stop in pairwise(bounds)]


def row_bounds(ctx: Context, x: Tensor, splits: Splits, what: str) -> Bounds | None:
    """Return the bounds of the blocks of `splits` rows; None if there are none, and all equal."""
    shape = x.shape
    rows = shape[0] if shape else 1
    if not splits and not rows % ctx.size:
        return None
    if len(splits) != ctx.size or min(splits) < 0 or sum(splits) != rows:
        raise UsageError(
            f"all_to_all: the {what} has {rows} rows, to be divided as "
            f"{list(splits) or 'equal parts'} among {ctx.size} ranks"
        )
    width = x.numel() // rows if rows else 0
    return (0, *accumulate(count * width for count in splits))


def copy_chunks(flat: Tensor, bounds: Bounds, chunks: Tensors) -> None:
    for chunk, (start, stop) in zip(chunks, pairwise(bounds), strict=True):
        chunk.copy_(flat[start:stop].view_as(chunk))


def _check_storage(collective: str, x: Tensor) -> None:
    check_one(x, collective)
    if x.is_meta:
        raise UsageError(f"{collective}: a tensor on 'meta' has no storage; materialize it first")


def _flat_input(collective: str, x: Tensor) -> Tensor:
    if type(x) not in (Tensor, torch.nn.Parameter):
        x = x.clone()  # a plain tensor if `x` is the pending result of a functional collective
    _check_storage(collective, x)
    return x.reshape(-1)


def _output_buffer(output: Tensor) -> tuple[Tensor, Finish]:
    """Return contiguous memory to receive into, and the function that copies it to `output`."""
    if output.is_contiguous():
        return output, None
    buffer = torch.empty_like(output, memory_format=torch.contiguous_format)
    return buffer, lambda: output.copy_(buffer)


def mpi_buffer(x: Tensor) -> Any:
    return MPI.memory.fromaddress(x.data_ptr(), x.numel() * x.element_size())


def _message(x: Tensor, bounds: Bounds = ()) -> list[Any]:
    """Describe a contiguous tensor to mpi4py, with counts and offsets if it has `bounds`."""
    layout = (counts(bounds), bounds[:-1]) if bounds else ()
    return [mpi_buffer(x), *layout, MPI_TYPES[x.element_size()]]


def dtype_name(x: Tensor) -> str:
    return str(x.dtype).removeprefix("torch.")


def _describe(x: Tensor) -> str:
    return f"{x.numel()} elements of {x.dtype}"
