"""ASP's buffer: one copy of the parameters holds the updates that a rank sends and receives.

The thread all-reduces one part at a time, in place. Each part is in one of four states:

    empty  --rank adds-->  outgoing  --thread starts-->  sending  --thread ends-->  incoming
      ^                                                                                |
      +------------------------------- rank applies -----------------------------------+

What would need a part that is in use goes to a temporary tensor. That happens to a few parts at a
time, because only one is being sent, and a rank applies all incoming parts in each step.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from mpitrain.gradients.arena import Part, Slot
from mpitrain.synchronizers.local_steps.replica import PART_BYTES, Replica
from mpitrain.utils.subclasses import address_of

PARTS, MIN_PART_BYTES = 16, 4 << 20  # temporaries take a few sixteenths of a model above 64 MiB


def part_bytes(params: Sequence[Tensor]) -> int:
    nbytes = sum(param.nbytes for param in params)
    return min(max(nbytes // PARTS, MIN_PART_BYTES), PART_BYTES)


class BufferPart:
    """A `part` of `Replica.flats`, with its parameters and anchors. Callers hold a common lock."""

    def __init__(
        self, part: Part, slots: list[Slot], anchors: dict[int, Tensor], params: Sequence[Tensor]
    ) -> None:
        self.part, self._span, self._slots = part, part.span, slots
        self.indices, self._all_params = [slot.index for slot in slots], params
        self._anchors = [anchors[index] for index in self.indices]
        self._outgoing: Tensor | None = None  # the sum of this rank's unsent updates
        self._incoming: Tensor | None = None  # the sum of the others' unapplied updates
        self._sending = False

    @property
    def params(self) -> list[Tensor]:
        return [self._all_params[index] for index in self.indices]

    def add_update(self, weight: float) -> None:
        """Scale what the optimizer did to the parameters by `weight`, and queue it."""
        deltas = torch._foreach_sub(self.params, self._anchors)
        torch._foreach_mul_(deltas, weight)
        torch._foreach_add_(self._anchors, deltas)
        if not self.apply_incoming():
            torch._foreach_copy_(self.params, self._anchors)
        if self._outgoing is None:
            self._outgoing = torch.zeros_like(self._span) if self._sending else self._span.zero_()
        torch._foreach_add_(self._views(self._outgoing), deltas)

    def apply_incoming(self) -> list[Tensor]:
        """Add the others' updates to the model; return them by parameter, or else nothing."""
        if self._incoming is None:
            return []
        updates, self._incoming = self._views(self._incoming), None
        torch._foreach_add_(self._anchors, updates)
        torch._foreach_copy_(self.params, self._anchors)
        return updates

    def start_sending(self) -> Tensor | None:
        """Leave this rank's updates in `part.span`, and return a copy unless there are none."""
        if self._incoming is not None and self._incoming is self._span:
            self._incoming = self._incoming.clone()
        own = None if self._outgoing is None else self._span.clone()
        if own is None:
            self._span.zero_()
        self._outgoing, self._sending = None, True
        return own

    def end_sending(self) -> None:
        """Take the other ranks' updates from `part.span`."""
        if self._incoming is not None:
            self._span.add_(self._incoming)
        self._incoming, self._sending = self._span, False
        if self._outgoing is not None:  # a temporary, which might wait for a whole exchange
            self._incoming = self._span.clone()
            self._outgoing = self._span.copy_(self._outgoing)

    def _views(self, flat: Tensor) -> list[Tensor]:
        views = [slot.view for slot in self._slots]
        if flat is self._span:
            return views
        start = self._span.storage_offset()
        return [flat.as_strided(v.size(), v.stride(), v.storage_offset() - start) for v in views]


def buffer_parts(replica: Replica) -> list[BufferPart]:
    """Return the parts. Of parameters that share their memory, only one takes part."""
    by_memory = {
        (slot.param.device, address_of(slot.param), slot.param.nbytes): slot.index
        for slot in replica.arena.slots
    }
    distinct = set(by_memory.values())
    anchors = replica.anchors_by_index()
    return [
        BufferPart(part, slots, anchors, replica.all_params)
        for part in replica.arena.parts
        if (slots := [slot for slot in part.bucket.slots if slot.index in distinct])
    ]
