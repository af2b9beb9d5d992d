"""Servers: the ranks that add up what all have sent, each for its part of the model."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from mpitrain.synchronizers.rounds import Tools

if TYPE_CHECKING:
    from mpitrain.synchronizers.delayed_reduce import Flight


def chosen(nodes: Sequence[int], count: int) -> list[int]:
    """Return `count` ranks that share the way out of their nodes; nodes: that of each rank. Pure.

    >>> chosen((0, 0, 1, 1), 2), chosen((0, 0, 1, 1), 3)
    ([0, 2], [0, 1, 2])
    """
    places = [(nodes[:rank].count(node), rank) for rank, node in enumerate(nodes)]
    return sorted(rank for _, rank in sorted(places)[:count])


def cuts(length: int, size: int, ranks: Sequence[int]) -> tuple[int, ...]:
    """Return the bounds of the parts of `size` ranks: `ranks` have equal ones, the others none.

    >>> cuts(10, 4, [0, 2])
    (0, 5, 5, 10, 10)
    """
    parts = [ranks.index(rank) if rank in ranks else None for rank in range(size)]
    count = len(ranks)
    return (
        0,
        *accumulate(
            0 if part is None else length * (part + 1) // count - length * part // count
            for part in parts
        ),
    )


class Servers:
    """Those of one optimizer."""

    def __init__(self, tools: Tools, count: int) -> None:
        self._size, self._meter = tools.comm.size, tools.meter
        self._ranks = chosen(tools.comm.nodes, count)
        self._lane: Any = tools.lane("servers")

    def mean(self, flight: Flight) -> None:
        """Leave in `flight` the means of what all ranks have in theirs, as `told` their sums."""
        for part in flight.parts:
            bounds = cuts(part.span.numel(), self._size, self._ranks)
            self._lane.reduce_scatter(part.span, op="mean", what=part.what, bounds=bounds).wait()
            self._lane.all_gather(part.span, what=part.what, bounds=bounds).wait()
            self._meter.send(part.span.nbytes, 2)
        self._lane.all_reduce(flight.told, op="sum", what="who has trained").wait()
