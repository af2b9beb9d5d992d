"""The all-to-all of host memory: through a node's slots, by messages, or by the MPI library."""

from __future__ import annotations

import ctypes
import struct
from array import array
from functools import partial
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from mpitrain.errors import Disagreement
from mpitrain.executors.engine import out_of_place
from mpitrain.executors.engine.call import Call
from mpitrain.executors.engine.control import stable_hash
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.engine.out_of_place import RankBlocks
from mpitrain.executors.runners import library
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.plan import all_to_all_plan
from mpitrain.executors.runners.spans import Span

if TYPE_CHECKING:
    from mpitrain.executors.engine.caller import Caller

MAX_RANKS = 32  # that send all their blocks at once; with more, the MPI library is faster
MEASURED_LIBRARIES = "MPICH", "Open MPI"
MISMATCH = struct.Struct("5q")  # struct mt_mismatch of native/slots.h, which ends a table
NO_MISMATCH = (0,) * 5
OTHER_DTYPE = 1


def uses_slots(caller: Caller, lane: Lane) -> bool:
    """Return whether shared memory is used, which also compares the ranks' dtypes and sizes."""
    return lane.slots is not None and lane.slots[0].size == caller.size


def uses_library(caller: Caller, lane: Lane) -> bool:
    """Return whether the MPI library's all-to-all is used, which needs each side in one span."""
    return not (uses_slots(caller, lane) or beats_library(caller.size))


def beats_library(size: int) -> bool:
    return size <= MAX_RANKS and (size == 1 or MPI.get_vendor()[0] in MEASURED_LIBRARIES)


def repeat(
    caller: Caller, lane: Lane, x: Any, output: Any, blocking: bool, counted: bool = False
) -> Work | bool:
    """Do what `start` has done before with equal blocks like these, or return False."""
    key = "all_to_all", counted
    repeated = caller.repeat_into(lane, x, output, key, "auto", not blocking, False)
    if not repeated:
        return False
    work, table = repeated
    if blocking:
        _check(table, x)
    return blocking or out_of_place.settling(work, x, output, partial(_check, table, x))


def start(
    caller: Caller,
    lane: Lane,
    source: RankBlocks,
    target: RankBlocks,
    value: object,
    blocking: bool,
    what: str | None = None,
    equal: bool = False,
    counted: bool = False,
) -> Work | bool:
    """Send block r of `source` to rank r, and receive `target`. They must not overlap.

    Args:
        equal: Whether all blocks of all ranks have one length.
        counted: Whether all ranks say so, which lets them compare the length.

    Returns:
        The Work, whose result is `value`, or True if it was `blocking`.

    Raises:
        Disagreement: With slots, on all ranks, if their dtypes or sizes do not agree.
    """
    call = _call(caller, lane, source, target, equal, counted)
    if call.plan is None:
        work = Work(caller.engine, lane, what or call.what, value, call=call.what)
        caller.submit(lane, _by_library(work, source, target, counted), call, blocking)
        if blocking:
            work.wait()
        return blocking or work
    if caller.size == 1:  # nothing is launched then
        ctypes.memmove(target.addresses[0], source.addresses[0], source.nbytes[0])
    if equal:
        caller.remember_into(lane, call, source.spans[0], ("all_to_all", counted), "auto")
    table, spans = _table(source, target), (*source.spans, *target.spans)
    check = partial(_check, table, source.dtype)
    return out_of_place.submit(caller, lane, call, table, spans, value, blocking, what, check)


def equal_blocks(caller: Caller, work: Work, source: Span, target: Span) -> Operation:
    """Return the operation on one segment of a device's tensor, which is staged on the host."""
    sent, received = (
        RankBlocks.of_span(source, caller.size),
        RankBlocks.of_span(target, caller.size),
    )
    plan = _call(caller, work.lane, sent, received, equal=True, counted=True).plan
    if plan is None:
        return _by_library(work, sent, received, equal=True)
    table = _table(sent, received)
    keep, check = (table, sent, received), partial(_check, table, source.dtype)
    return Operation(work, plan, table.buffer_info()[0], keep=keep, finish=check)


def _call(
    caller: Caller, lane: Lane, source: RankBlocks, target: RankBlocks, equal: bool, counted: bool
) -> Call:
    """Return the Call, which has no plan if the MPI library does it."""
    dtype, by_slots = source.dtype, uses_slots(caller, lane)
    count = source.spans[0].count if equal else None
    lengths = None if by_slots else (tuple(source.nbytes), tuple(target.nbytes))
    key = lane, "all_to_all", dtype.name, count, counted, lengths
    call: Call | None = caller.kept_call(key)
    if call is not None:
        return call
    plan = None
    if by_slots:
        plan = Exchange("all_to_all", caller.rank, caller.size, count, dtype, None).out_of_place()
    elif beats_library(caller.size):
        plan = all_to_all_plan(
            caller.rank, source.nbytes, target.nbytes, dtype, caller.engine.piece
        )
    call = Call(f"all_to_all {dtype.name}" + (f" x {count}" if counted else ""), plan)
    if not counted:  # a dtype that differs raises at once, and the program may go on after that
        call.digest = stable_hash("all_to_all")
    caller.keep_call(key, lane, call)
    return call


def _by_library(work: Work, source: RankBlocks, target: RankBlocks, equal: bool) -> Operation:
    comm, (sent,), (received,) = work.lane.comm, source.spans, target.spans
    if equal:
        post = partial(library.all_to_all, comm, sent, received)
    else:
        counts = [[n // sent.dtype.itemsize for n in side.nbytes] for side in (source, target)]
        post = partial(library.all_to_all_v, comm, sent, counts[0], received, counts[1])
    return Operation(work, call=post, keep=(sent, received))


def _table(source: RankBlocks, target: RankBlocks) -> array[int]:
    rows = [*source.addresses, *target.addresses, *source.nbytes, *target.nbytes, *NO_MISMATCH]
    return array("q", rows)


def _check(table: array[int] | bytes, like: Any) -> None:
    """Raise what the native part has found. `like` has the `itemsize` of the elements."""
    kind, sender, receiver, sent, expected = MISMATCH.unpack_from(table, -MISMATCH.size)
    if not kind:
        return
    if kind == OTHER_DTYPE:
        names = {known.code: name for name, known in DTYPES.items()}
        raise Disagreement(
            f"all_to_all: rank {sender} passes {names[sent]} and rank {receiver} "
            f"{names[expected]}; all ranks must use the same dtype"
        )
    raise Disagreement(
        f"all_to_all: rank {receiver} is sent {sent // like.itemsize} elements, but its output "
        f"has {expected // like.itemsize} for those of rank {sender}; the sizes must agree "
        "between the ranks"
    )
