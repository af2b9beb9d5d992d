"""The MPI library's own non-blocking collectives, for every dtype and op. Ours: see `plan`.

The site's MPI may know its network better than any model. Its reductions are used as they are where
they mean what ours mean; where the MPI has no such dtype (16-bit floats, bool sums), or leaves NaN
to chance (max, min of floats), the arithmetic of `folds` is registered as a reduction of our own,
from the native part if it is there, else in Python, which is right but slow.

Floats never travel as MPI_BYTE in a reduction: Open MPI then returns garbage without an error.
Buffers are never aliased, which is an error in MPICH. Iallgatherv and Ireduce_scatter are not used:
mpi4py 4.1 frees their counts when the call returns, but MPI may read them later, as UCC does.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from mpi4py import MPI

from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import UsageError
from mpitrain.executors.runners import native
from mpitrain.executors.runners.folds import fold, scale

LONGEST = 2**31 - 1  # elements: before MPI 4, the count of a call is a C int

_TYPES = {"float64": MPI.DOUBLE, "float32": MPI.FLOAT, "float16": MPI.UINT16_T,
          "bfloat16": MPI.UINT16_T, "complex64": MPI.C_FLOAT_COMPLEX,
          "complex128": MPI.C_DOUBLE_COMPLEX, "int64": MPI.INT64_T, "int32": MPI.INT32_T,
          "int16": MPI.INT16_T, "int8": MPI.INT8_T, "uint8": MPI.UINT8_T, "bool": MPI.UINT8_T}
_OPS = {"sum": MPI.SUM, "mean": MPI.SUM, "prod": MPI.PROD, "max": MPI.MAX, "min": MPI.MIN}
_own = {}  # (op, dtype name) -> MPI.Op of our own, made at the first use


class Call(NamedTuple):
    """A call under way: its request, and what must be done once it has ended, if anything."""

    request: MPI.Request
    finish: Callable | None = None


def start(collective, comm, span, op=None, root=0, bounds=None):
    """Start the library's `collective` on `span`, in place, and return its Call. Collective.

    span: address, count, dtype. bounds: offsets in elements of each rank's chunk, for
    reduce_scatter and all_gather; chunk_bounds(count, size) if left out. What a reduction leaves
    outside the chunks that this rank owns is without meaning.
    Raises UsageError for more elements than this MPI can count.
    """
    _check_count(span.count)
    memory = [_memory(span), _TYPES[span.dtype.name]]
    bounds = bounds or chunk_bounds(span.count, comm.Get_size())
    counts = [hi - lo for lo, hi in pairwise(bounds)]
    if collective == "broadcast":
        return Call(comm.Ibcast(memory, root))
    size, rank = comm.Get_size(), comm.Get_rank()
    even = all(count * size == span.count for count in counts)
    if collective == "all_gather" and even:
        return Call(comm.Iallgather(MPI.IN_PLACE, memory))
    if collective == "all_gather":
        own = _view(span, bounds[rank], bounds[rank + 1]).copy()
        return Call(comm.Ialltoallv([own, [len(own)] * size, [0] * size, memory[1]],
                                    [memory[0], counts, bounds[:-1], memory[1]]))
    if op == "mean" and span.dtype.kind == "half":
        scale(span.dtype, _view(span, 0, span.count), size)
    operator = _operator(op, span.dtype)
    divide = op == "mean" and span.dtype.kind != "half"
    if collective == "all_reduce" or collective == "reduce_scatter" and not even:
        request = comm.Iallreduce(MPI.IN_PLACE, memory, operator)
        return Call(request, _divider(span, 0, span.count, size) if divide else None)
    if collective == "reduce_scatter":
        request = comm.Ireduce_scatter_block(MPI.IN_PLACE, memory, operator)
        return Call(request, _mover(span, bounds[rank], bounds[rank + 1], size if divide else None))
    if rank != root:
        return Call(comm.Ireduce(memory, None, operator, root))
    request = comm.Ireduce(MPI.IN_PLACE, memory, operator, root)
    return Call(request, _divider(span, 0, span.count, size) if divide else None)


def all_to_all(comm, source, target):
    """Start sending block r of span `source` to rank r and gathering into `target`; a Call."""
    _check_count(source.count)
    kind = _TYPES[source.dtype.name]
    return Call(comm.Ialltoall([_memory(source), kind], [_memory(target), kind]))


def all_to_all_v(comm, source, sent, target, received):
    """Start an all-to-all of consecutive blocks, of `sent` and `received` elements; a Call."""
    _check_count(max(source.count, target.count))
    kind = _TYPES[source.dtype.name]
    return Call(comm.Ialltoallv([_memory(source), sent, kind],
                                [_memory(target), received, kind]))


def duplicate(comm):
    """Start duplicating `comm`; return the duplicate, usable once the Call has ended, and the Call.

    Collective. Not MPI_Comm_dup, which waits for the last rank for ever.
    """
    made, request = comm.Idup()
    return made, Call(request, lambda: made.Set_errhandler(MPI.ERRORS_RETURN))


def free():
    """Free the reductions registered so far. Local; at shutdown, with nothing under way."""
    while _own:
        _own.popitem()[1].Free()


def _check_count(count):
    if count > LONGEST and MPI.VERSION < 4:
        raise UsageError(f"algorithm='library' on {count} elements: this MPI counts to {LONGEST}; "
                         "choose auto, ring or another algorithm, or pass smaller parts")


def _memory(span):
    return MPI.memory.fromaddress(span.address, span.count * span.dtype.itemsize)


def _view(span, lo, hi):
    return span.dtype.view(_memory(span), hi - lo, lo * span.dtype.itemsize)


def _divider(span, lo, hi, size):
    """Return a function that divides elements lo to hi - 1 of `span` by `size`."""
    return lambda: fold("mean", span.dtype, _view(span, lo, hi), (), size)


def _mover(span, lo, hi, size):
    """Return a function that moves the result, left at the span's start, to lo:hi, divided."""
    def finish():
        _view(span, lo, hi)[...] = _view(span, 0, hi - lo)
        if size is not None:
            fold("mean", span.dtype, _view(span, lo, hi), (), size)
    return finish


def _operator(op, dtype):
    """Return the MPI.Op for `op`: the library's where it means the same as ours."""
    if dtype.kind == "int" or (dtype.kind != "half" and op in ("sum", "mean", "prod")
                               and dtype.kind != "bool"):
        return _OPS[op]
    op = "sum" if op == "mean" else op
    key = op, dtype.name
    if key not in _own:
        _own[key] = _register(op, dtype)
    return _own[key]


def _register(op, dtype):
    """Return a new commutative MPI.Op that folds as `folds` does."""
    own = native.reduction(op, dtype)
    if own is not None:
        return own

    def reduce(incoming, accumulated, _):
        fold(op, dtype, dtype.view(accumulated), (dtype.view(incoming),))

    return MPI.Op.Create(reduce, commute=True)
