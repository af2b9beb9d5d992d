"""The all-to-all of host memory: through a node's slots, by messages, or by the MPI library."""

from __future__ import annotations

import ctypes
import struct
from array import array
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.all_to_all import RECEIVES, SENDS
from mpitrain.errors import Disagreement
from mpitrain.executors.engine import out_of_place
from mpitrain.executors.engine.call import Call
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.engine.out_of_place import Blocks
from mpitrain.executors.runners import library
from mpitrain.executors.runners.dtypes import DTYPES, Dtype
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.plan import Plan, make_plan
from mpitrain.executors.runners.spans import Span
from mpitrain.executors.runners.stages import Stage, Staged

if TYPE_CHECKING:
    from mpitrain.executors.engine.caller import Caller

BYTE = DTYPES["uint8"]
MAX_RANKS = 32
MIN_BLOCK = 64 << 10  # bytes; smaller blocks gain nothing, and two plans take longer to start
MISMATCH = struct.Struct("5q")  # struct mt_mismatch of native/slots.h, which ends a table
NO_MISMATCH = (0,) * 5
OTHER_DTYPE = 1


def uses_slots(caller: Caller, lane: Lane) -> bool:
    """Return whether shared memory is used, which also compares the ranks' dtypes and sizes."""
    return lane.slots is not None and lane.slots[0].size == caller.size


def beats_library(nodes: Sequence[int], block: int = MIN_BLOCK) -> bool:
    """Return whether `Direct` is faster. Pass `block`, in bytes, only if all ranks know it."""
    fits = len(nodes) <= MAX_RANKS and block >= MIN_BLOCK
    return fits and MPI.get_vendor()[0] in ("MPICH", "Open MPI")  # the others were not measured


def repeat(
    caller: Caller, lane: Lane, x: Any, output: Any, blocking: bool, counted: bool = False
) -> Work | bool:
    """Do what `start` has done before with equal blocks like these, or return False."""
    repeated = caller.repeat_into(lane, x, output, ("all_to_all", counted), "auto", not blocking)
    if not repeated:
        return False
    work, table = repeated
    if blocking:
        _check(table, x)
    return blocking or out_of_place.settling(work, x, output, partial(_check, table, x))


def start(
    caller: Caller,
    lane: Lane,
    source: Blocks,
    target: Blocks,
    value: object,
    blocking: bool,
    what: str | None = None,
    equal: bool = False,
    counted: bool = False,
) -> Work | bool:
    """Send block r of `source` to rank r, and receive `target`. They must not overlap.

    Unless `uses_slots`, each must lie in one span.

    Args:
        equal: Whether all blocks of all ranks have one length.
        counted: Whether all ranks say so, which lets them compare it and choose by it.

    Returns:
        The Work, whose result is `value`, or True if it was `blocking`.

    Raises:
        Disagreement: With slots, on all ranks, if their dtypes or sizes do not agree.
    """
    dtype, first = source.dtype, source.spans[0]
    count = first.count if equal else None
    key = lane, "all_to_all", dtype.name, count, counted
    if (call := caller.kept_call(key)) is None:
        name = f"all_to_all {dtype.name}" + (f" x {count}" if counted else "")
        plan = _exchange(caller, dtype, count) if uses_slots(caller, lane) else None
        call = caller.keep_call(key, lane, Call(name, plan))
    if call.plan is not None:
        if equal:
            caller.remember_into(lane, call, first, ("all_to_all", counted), "auto")
        table, spans = _table(source, target), (*source.spans, *target.spans)
        check = partial(_check, table, dtype)
        return out_of_place.submit(caller, lane, call, table, spans, value, blocking, what, check)
    work = Work(caller.engine, lane, what or call.what, value, call=call.what)
    if caller.size == 1:
        _copy_own_block(0, source, target)
        work.ended = True
    else:
        operation = _by_messages(caller, work, source, target, counted)
        caller.submit(lane, operation, call, blocking)
    if blocking:
        work.wait()
    return blocking or work


def equal_blocks(caller: Caller, work: Work, source: Span, target: Span) -> Operation:
    """Return the operation on one segment of a device's tensor, which is staged on the host."""
    sent, received = Blocks.of_span(source, caller.size), Blocks.of_span(target, caller.size)
    if not uses_slots(caller, work.lane):
        return _by_messages(caller, work, sent, received, equal=True)
    table = _table(sent, received)
    plan = _exchange(caller, source.dtype, source.count)
    operation = Operation(work, plan, table.buffer_info()[0], keep=(table, sent, received))
    operation.finish = partial(_check, table, source.dtype)
    return operation


def _exchange(caller: Caller, dtype: Dtype, count: int | None) -> Exchange:
    plan = Exchange("all_to_all", caller.rank, caller.size, count or 0, dtype, None)
    plan.rests &= count is not None  # else another rank may have long blocks
    exchange: Exchange = plan.out_of_place()
    return exchange


def _table(source: Blocks, target: Blocks) -> array[int]:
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


def _by_messages(
    caller: Caller, work: Work, source: Blocks, target: Blocks, equal: bool
) -> Operation:
    if beats_library(caller.nodes, source.nbytes[0] if equal else MIN_BLOCK):
        return Direct(caller, work, source, target)
    comm, (sent,), (received,) = work.lane.comm, source.spans, target.spans
    if equal:
        post = partial(library.all_to_all, comm, sent, received)
    else:
        counts = [[n // sent.dtype.itemsize for n in side.nbytes] for side in (source, target)]
        post = partial(library.all_to_all_v, comm, sent, counts[0], received, counts[1])
    return Operation(work, call=post, keep=(sent, received))


class Direct(Operation):
    """Receives into `target` while it sends from `source`. The own block has one size in both."""

    def __init__(self, caller: Caller, work: Work, source: Blocks, target: Blocks) -> None:
        rank, piece = caller.rank, caller.engine.piece
        stages = tuple(
            Stage(number, _plan(half, rank, tuple(blocks.nbytes), piece), blocks.addresses[0], ())
            for number, (half, blocks) in enumerate([(RECEIVES, target), (SENDS, source)])
        )
        plan = Staged("direct", "all_to_all", caller.size, BYTE, None, stages)
        super().__init__(work, plan, keep=(source, target))
        self._rank = rank

    def start(self, runner: object) -> list[object]:
        runs = super().start(runner)
        if runs:  # empty when called again because one plan has ended
            _copy_own_block(self._rank, *self.keep)  # overlaps with the transfers
        return runs


def _copy_own_block(rank: int, source: Blocks, target: Blocks) -> None:
    ctypes.memmove(target.addresses[rank], source.addresses[rank], source.nbytes[rank])


@lru_cache(maxsize=256)
def _plan(half: Algorithm, rank: int, nbytes: tuple[int, ...], piece: int) -> Plan:
    bounds = (0, *accumulate(nbytes))
    return make_plan(half, rank, len(nbytes), 0, BYTE, bounds=bounds, piece=piece)
