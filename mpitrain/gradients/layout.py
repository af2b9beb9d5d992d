"""Places: where in memory the gradients lie, in which buckets, and when these leave.

The first pass shows the order; from then on the arena stays, but for new buckets (`trials`),
parameters that are unfrozen, and parameters that a program has given another dtype, shape or order
in memory: then it is laid out again. All ranks do so in the same pass, for they run one program.
What a pass does with it: see `exchange`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any
from zlib import crc32

import torch

from mpitrain.gradients import used_flags
from mpitrain.gradients.aliasing import Lent
from mpitrain.gradients.arena import Arena, forms, kinds_of
from mpitrain.gradients.bucket_assignment.learning import Learning
from mpitrain.gradients.bucket_assignment.remembered import Remembered, spans
from mpitrain.gradients.schedule import TABLE


class Places:
    """The arena of `params`, its slots by parameter, and the schedule of its parts.

    lane, schedule, limit, reorder, sparse, options: lane, schedule, limit, reorder, sparse and
    layout of `exchange.Gradients`. ranks: how many there are.
    """

    def __init__(
        self,
        params: Sequence[torch.nn.Parameter],
        lane: Any,
        schedule: type,
        limit: float,
        reorder: Callable[..., Any] | None,
        sparse: Iterable[int],
        ranks: int,
        options: dict[str, Any],
    ) -> None:
        self.params = params
        self.learning = Learning()
        self.sparse = set(sparse)
        self.remembered: Remembered | None = None  # to begin with; later, if the arena has it
        self.arena: Any = None  # an Arena, once there is one
        self.slots: list[Any] = [None] * len(params)  # by parameter; None: not in the arena
        self.schedule: Any = None
        self.lent: Lent | None = None
        self.format = ""  # in which order the elements lie; see `_format`
        self._forms: list[Any] = []  # of the parameters that the arena is for
        self._lane = lane
        self._make_schedule = schedule
        self._limit = limit
        self._reorder = reorder
        self._options = {"flags": used_flags.length(len(params), ranks), **options}

    def learn(self) -> None:
        """Lay out the arena as the first pass has shown. Collective."""
        order, self.remembered = self.learning.agree_order(
            self.params, self.sparse, self._lane, self.remembered
        )
        self.sparse.difference_update(order)
        firings, groups = self.learning.firings(), None
        if self.remembered is not None:
            self._make_schedule, groups = TABLE[self.remembered.schedule], self.remembered.groups
        self._lay_out(order, [firings(index) for index in order], groups)

    def recut(self, schedule: type, groups: Sequence[tuple[int, ...]]) -> None:
        """Leave by `schedule` in other buckets from the next pass on; see `Arena`. Collective."""
        self.arena = self.arena.recut(groups)
        self.lent = Lent(self.arena)
        self._make_schedule, self.schedule = schedule, schedule(self.arena.owners())
        for bucket in self.arena.buckets:
            bucket.reset()
        self.agree_departures()

    def agree_departures(self) -> None:
        """Let rank 0 choose the order in which parts leave, where that is asked for. Collective."""
        if self._reorder is not None:
            self.schedule = self._make_schedule(
                self.arena.owners(),
                self.learning.agree_departures(self.arena, self._reorder, self._lane),
            )

    def outgrown(self) -> bool:
        """Say whether parameters are not as they were when the arena was laid out. Local."""
        return forms(self.params) != self._forms

    def extend(self, indices: Sequence[int] = ()) -> None:
        """Lay out the arena for the parameters as they are now, with `indices` added. Local."""
        order = [*self.arena.order, *indices]
        known, groups = [slot.expected for slot in self.arena.slots], None
        if not indices and spans(self.kinds(order), self.arena.groups):
            groups = self.arena.groups
        self._lay_out(order, [*known, *(1 for _ in indices)], groups)

    def kinds(self, order: Sequence[int]) -> list[Any]:
        """Return what may not share a bucket, for each parameter of `order`."""
        return kinds_of(self.params, order, self._options.get("codes"))

    def _lay_out(
        self, order: Sequence[int], firings: Iterable[int], groups: Sequence[tuple[int, ...]] | None
    ) -> None:
        self.arena = Arena(self.params, order, self._limit, groups=groups, **self._options)
        self.lent, self._forms = Lent(self.arena), forms(self.params)
        self.format = _format(self.arena.slots)
        self.schedule = self._make_schedule(self.arena.owners())
        for slot, expected in zip(self.arena.slots, firings, strict=True):
            slot.expected = expected
            self.slots[slot.index] = slot
        for bucket in self.arena.buckets:
            bucket.reset()


def _format(slots: Sequence[Any]) -> str:
    """Say in which order the elements of gradients lie, which must be the same on all ranks.

    Where one of them has converted its model alone, gradients of other weights would be added.
    """
    strided = [(slot.index, slot.view.stride()) for slot in slots if not slot.view.is_contiguous()]
    first = ", ".join(str(index) for index, _ in strided[:3])
    return (
        f"strided from parameter {first} on ({crc32(repr(strided).encode()):x})"
        if strided
        else "contiguous"
    )
