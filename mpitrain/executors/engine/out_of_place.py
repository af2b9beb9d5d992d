"""Collectives that read one operand and write another, through the shared memory of a node.

The native part gets a table with the address of each rank's block (`enum mt_row` in
native/slots.h). So nothing is copied before or after, and a block may be a tensor of its own.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy

from mpitrain.executors.engine.call import Call
from mpitrain.executors.runners import storage
from mpitrain.executors.runners.dtypes import Dtype
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.spans import Span, plain_span

if TYPE_CHECKING:
    from mpitrain.executors.engine.caller import Caller
    from mpitrain.executors.engine.lane import Lane, Work

Bounds = tuple[int, ...]  # where each rank's chunk starts, and the last one ends, in elements


class RankBlocks(NamedTuple):
    """Host memory with one contiguous block for each rank."""

    addresses: Sequence[int]
    nbytes: Sequence[int]
    dtype: Dtype
    spans: Sequence[Span]  # that hold them: one, or one for each block

    @classmethod
    def of_span(cls, span: Span, size: int, bounds: Sequence[int] | None = None) -> RankBlocks:
        """Divide `span` at `bounds`, or into `size` equal blocks."""
        address, itemsize = span.address, span.dtype.itemsize
        if bounds is None:
            step = span.count // size * itemsize
            starts = range(address, address + size * step, step) if step else [address] * size
            return cls(starts, [step] * size, span.dtype, (span,))
        starts = [address + bound * itemsize for bound in bounds]
        return cls(starts[:-1], [hi - lo for lo, hi in pairwise(starts)], span.dtype, (span,))

    @classmethod
    def of_tensors(cls, tensors: Sequence[Any]) -> RankBlocks | None:
        """Return one block for each tensor, or None if one cannot be used where it lies."""
        spans = [plain_span(x) for x in tensors]
        if not all(spans) or len({span.dtype.name for span in spans}) > 1:
            return None
        nbytes = [span.count * span.dtype.itemsize for span in spans]
        return cls([span.address for span in spans], nbytes, spans[0].dtype, spans)

    def copy(self) -> RankBlocks:
        """Return the same blocks in new memory."""
        memory = numpy.empty(sum(self.nbytes), numpy.uint8)
        span = Span(memory.ctypes.data, len(memory) // self.dtype.itemsize, self.dtype, memory)
        starts = list(accumulate(self.nbytes[:-1], initial=span.address))
        for arguments in zip(starts, self.addresses, self.nbytes, strict=True):
            ctypes.memmove(*arguments)
        return RankBlocks(starts, self.nbytes, self.dtype, (span,))


def overlap(first: Sequence[Span], second: Sequence[Span]) -> bool:
    """Return whether a span of `first` shares a byte with one of `second`."""
    if len(first) == 1 == len(second):
        (one,), (other,) = first, second
        distance = other.address - one.address
        return -other.count * other.dtype.itemsize < distance < one.count * one.dtype.itemsize
    ends = [0, 0]
    sides = [(span, side) for side, spans in enumerate((first, second)) for span in spans]
    for span, side in sorted(sides, key=lambda pair: pair[0].address):
        if span.address < ends[1 - side]:
            return True
        ends[side] = max(ends[side], span.address + span.count * span.dtype.itemsize)
    return False


def with_chunks(
    caller: Caller,
    lane: Lane,
    collective: str,
    own: Any,
    whole: Any,
    op: str | None = None,
    algorithm: str = "auto",
    bounds: Bounds | None = None,
    blocking: bool = True,
    copies: bool = False,
) -> Work | bool:
    """All-gather from `own` into `whole`, or reduce-scatter from `whole` into `own`.

    Other ranks may make the same call in place. The caller has checked the sizes.

    Args:
        own: This rank's chunk.
        whole: The chunks of all ranks: one tensor or array, or a list with `bounds`.
        bounds: None for equal chunks.
        copies: Copy the input first, so that the caller may reuse it at once.

    Returns:
        False if the caller must copy and make the call in place. Else the Work, whose result is
        the output, or True if it was `blocking`.
    """
    key = collective, op, bounds
    x, output = (own, whole) if collective == "all_gather" else (whole, own)
    if repeated := caller.repeat_into(lane, x, output, key, algorithm, not blocking, copies):
        return blocking or settling(repeated[0], None if copies else x, output)
    chunk = plain_span(own) if lane.slots is not None else None
    if chunk is None or (blocks := _blocks_beside(chunk, whole, caller, bounds)) is None:
        return False
    size = caller.size
    like = Span(0, bounds[-1] if bounds else chunk.count * size, chunk.dtype, None)
    if (call := _call_on_table(caller, lane, collective, like, op, algorithm, bounds)) is None:
        return False
    gathers = collective == "all_gather"
    if type(whole) is not list:
        caller.remember_into(lane, call, chunk if gathers else blocks.spans[0], key, algorithm)
    if gathers:
        address = blocks.addresses[caller.rank] if copies else chunk.address
        if address != chunk.address:
            ctypes.memmove(address, chunk.address, blocks.nbytes[caller.rank])
        rows = [*[address] * size, *blocks.addresses]
        spans = blocks.spans if copies else (chunk, *blocks.spans)
    else:
        blocks = blocks.copy() if copies else blocks
        rows, spans = [*blocks.addresses, *[chunk.address] * size], (chunk, *blocks.spans)
    return submit(caller, lane, call, array("q", rows), spans, output, blocking)


def _blocks_beside(
    chunk: Span, whole: Any, caller: Caller, bounds: Bounds | None
) -> RankBlocks | None:
    """Return the blocks of `whole`, unless they need a copy or overlap `chunk` but as its own."""
    if type(whole) is list:
        blocks = RankBlocks.of_tensors(whole)
    else:
        span = plain_span(whole)
        blocks = span and RankBlocks.of_span(span, caller.size, bounds)
    if blocks is None or blocks.dtype is not chunk.dtype:
        return None
    is_own_block = blocks.addresses[caller.rank] == chunk.address
    return blocks if is_own_block or not overlap((chunk,), blocks.spans) else None


def _call_on_table(
    caller: Caller,
    lane: Lane,
    collective: str,
    like: Span,
    op: str | None,
    algorithm: str,
    bounds: Bounds | None,
) -> Call | None:
    """Return the out-of-place form of the call on `like`, if that goes through the slots."""
    call: Call = caller.call_of(lane, collective, like, op, algorithm, 0, bounds)
    if call.out_of_place is None and type(call.plan) is Exchange:
        call.out_of_place = Call(call.what, call.plan.out_of_place())
        call.out_of_place.prepare(caller.engine, lane)
    return call.out_of_place


def submit(
    caller: Caller,
    lane: Lane,
    call: Call,
    table: array[int],
    spans: Sequence[Span],
    value: object,
    blocking: bool,
    what: str | None = None,
    check: Callable[[], None] | None = None,
) -> Work | bool:
    """Run `call` on a table of blocks in `spans`, and then `check`. Return True or the Work."""
    operand = Span(table.buffer_info()[0], 0, spans[0].dtype, (table, spans))
    if blocking:
        caller.run_call(lane, call, operand)
        if check is not None:
            check()
        return True
    work: Work = caller.launch(lane, call, operand, value, what)
    return _guarded(work, [span.owner for span in spans], check)


def settling(work: Work, x: Any, output: Any, check: Callable[[], None] | None = None) -> Work:
    """Complete the Work of an asynchronous call that `Caller.repeat_into` has started."""
    work.value = output
    return _guarded(work, (x, output), check)


def _guarded(work: Work, operands: Iterable[Any], check: Callable[[], None] | None) -> Work:
    """Have `wait` call `check`, and hold the memory of the operands until then."""
    work.settle = check
    if not work.ended:
        tensors = filter(storage.is_tensor, operands)
        guards = [storage.guard(x, x.data_ptr(), work.what) for x in tensors]
        work.settle = partial(_call_all, [check, *guards] if check else guards)
    return work


def _call_all(functions: Iterable[Callable[[], None]]) -> None:
    for function in functions:
        function()
