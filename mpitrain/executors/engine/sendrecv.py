"""Swapping: the Call of a lane's swap with one peer, see `collectives.swap`."""

from __future__ import annotations

from typing import Any

from mpitrain.collectives import swap
from mpitrain.errors import UsageError
from mpitrain.executors.devices import staging
from mpitrain.executors.engine.call import Call
from mpitrain.executors.runners.plan import Plan, make_plan


def start(caller: Any, lane: Any, span: Any, to: int, source: int, value: Any, what: str) -> Any:
    """Submit the swap in the two halves of `span` to `lane`; return its Work."""
    size, rank = caller.size, caller.rank
    if not (0 <= to < size and 0 <= source < size):
        raise UsageError(
            f"swap to rank {to!r} and from rank {source!r}: of {size} ranks the last is {size - 1}"
        )
    if span.count % 2:
        raise UsageError(
            f"swap: {span.count} elements have no two halves: one is sent, the other received"
        )

    def plan(count: int) -> Plan:
        return make_plan(
            swap.algorithm(to, source), rank, size, count, span.dtype, piece=caller.engine.piece
        )

    call = Call(f"swap {span.dtype.name} x {span.count}" + " on a device" * bool(span.device))
    if span.device is None or to == source == rank:
        call.plan = plan(span.count)
    elif caller.aware:
        call.aware = plan(span.count)
    else:  # through host memory: the first half to there, the second from there
        call.parts = [
            (segment, Call(call.what, plan(segment.count)))
            for segment in staging.segments("all_gather", span.count, span.dtype.itemsize, 0, 2)
        ]
    return caller.launch(lane, call, span, value, what)
