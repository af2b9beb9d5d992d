"""Register: what ranks that go their own ways tell each other before they meet.

One row of numbers each, in one short all-reduce: what comes next, who still trains, the last loss,
how long steps take. All ranks read the same table, so that what they conclude from it is the same.

Within `join` it goes before everything that ranks do together: one that is done with its batches
waits there for what the others do next, and takes part in it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

from mpitrain.errors import UsageError

NOTHING, FINISH, ROUND, OTHER = range(4)  # what comes next; from OTHER on it is the way's affair


class Row(NamedTuple):
    """What one rank tells."""

    event: float = NOTHING  # what it does next; nothing by itself, if it is done
    trains: float = 0.0  # whether it still has batches
    moved: float = 0.0  # whether it has trained since the last meeting
    steps: float = 0.0  # how many it has made in all
    loss: float = 0.0  # the last, if the program tells it
    step: float = 0.0  # seconds of a step of its own, in the round
    exchange: float = 0.0  # seconds that the last exchange took
    scale: float = 0.0  # by what a GradScaler multiplies losses; 0: there is none
    growing: float = 0.0  # its steps without an overflow
    overflow: float = 0.0  # whether the last step had one


class Register:
    """The rows of all ranks, told in `lane`, which is for this alone."""

    def __init__(self, lane: Any, rank: int, size: int) -> None:
        self._lane, self._rank, self._size = lane, rank, size

    def tell(self, mine: Row, apart: bool = False) -> list[Row]:
        """Return the rows of all ranks. Collective. Raises UsageError if they part.

        apart: they make other numbers of steps, so that some may have ended their loops: `parted`.
        """
        table = torch.zeros(self._size, len(mine), dtype=torch.float64, device="cpu")
        table[self._rank] = torch.tensor(mine, dtype=torch.float64)
        self._lane.all_reduce(table.view(-1), op="sum", what="what comes next").wait()
        rows = [Row(*row) for row in table.tolist()]
        events = {row.event: rank for rank, row in enumerate(rows) if row.event != NOTHING}
        if len(events) > 1 and not (apart and parted(rows)):
            raise UsageError(
                f"ranks {sorted(events.values())} are at different places between two "
                "meetings: all call step(), synchronize() and save in the same order; "
                "where they have other numbers of batches, train within opt.join()"
            )
        return rows


def event_of(rows: list[Row]) -> int:
    """Return what the ranks do next."""
    return int(max(row.event for row in rows))


def parted(rows: list[Row]) -> bool:
    """Say whether some ranks wait for one model of all, while others go on training."""
    return {row.event for row in rows} - {NOTHING} == {FINISH, ROUND}
