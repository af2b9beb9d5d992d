"""Late: gradients that came after their bucket had left, or that have no place in the arena.

A parameter has no place if its gradients are sparse, or if it was frozen when the arena was laid
out. The flags tell every rank which there are. They travel behind all others, in an arena of their
own; sparse ones as rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

import torch

from mpitrain.gradients.arena import Arena, Slot
from mpitrain.gradients.layout import Places

Put = Callable[..., None]  # put(slot, gradient) copies into a slot
Start = Callable[[Any], Any]  # start(part) -> Work submits


class Late:
    """Those of one pass. rows(params): make the means of sparse gradients. Collective."""

    def __init__(self, places: Places, rows: Callable[[list[torch.Tensor]], None] | None) -> None:
        self._places = places
        self._rows = rows
        self._slots: list[Slot] = []

    def note(self, slot: Slot | None) -> None:
        """A gradient has come for a slot whose bucket has left, or for none: it stays in p.grad."""
        if slot is not None:
            self._slots.append(slot)

    def told(self) -> list[int]:
        """Return the parameters that the flags are to name."""
        for slot in self._slots:
            slot.used = True
        return [slot.index for slot in self._slots]

    def unplaced(self, used: Sequence[bool]) -> list[int]:
        """Make the means of sparse gradients; return who else has one and no slot. Collective."""
        slots, sparse = self._places.slots, self._places.sparse
        loose = [i for i, slot in enumerate(slots) if slot is None and used[i]]
        rows = [i for i in loose if i in sparse]
        if rows and self._rows is not None:
            self._rows([self._places.params[i] for i in rows])
        return [i for i in loose if i not in sparse]

    def reduce(self, indices: Sequence[int], put: Put, start: Start) -> None:
        """Reduce the gradients `indices`, all buckets having arrived. Collective."""
        for late in late_means(self._places.params, indices, put, start):
            slot = self._places.slots[late.index]
            if slot is None:
                late.lend()
            else:
                slot.view.add_(late.view)
        for slot in self._slots:
            slot.expected += 1
        self._slots.clear()


def late_means(
    params: Sequence[torch.nn.Parameter], indices: Sequence[int], put: Put, start: Start
) -> list[Slot]:
    """Return slots whose views are the means of the gradients `indices`. Collective."""
    arena = Arena(params, indices, limit=inf)
    for slot in arena.slots:
        if slot.param.grad is not None:
            put(slot, slot.param.grad)
    for part in arena.parts:
        part.what = f"late gradients {part.index}"
        part.work = start(part)
    for part in arena.parts:
        part.work.wait()
    return arena.slots
