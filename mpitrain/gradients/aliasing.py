"""Lent: the memory of the arena that a program has as p.grad, until the next gradients need it.

A program may do to p.grad what it likes, and may keep it, as in one process, where a gradient that
was cleared is a tensor like any other. So no tensor object is taken for a place in the arena:
p.grad is a new one after each pass, its memory tells whether it lies there, and memory that
somebody has kept is left to him, while the arena goes on in new memory. Torch counts who uses it.
"""

from collections import Counter
from typing import Any

import torch

from mpitrain.gradients.arena import Arena, place_of
from mpitrain.gradients.pending import Pending
from mpitrain.utils.torch_compat import storage_use_count


class Lent:
    """What of one `arena` is lent. Local."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._users = self._own()  # how many tensors of our own use each kind's memory
        self._kept = False  # others use it, too, and may go on doing so
        self._added: set[Any] = set()  # kinds whose p.grad this pass adds to

    def note(self) -> None:
        """No p.grad lies in the memory at the moment: count who uses it.

        But a tensor that was p.grad when the pass began is there still if a program keeps it.
        """
        if not self._kept:
            self._users = {
                kind: self._users[kind] if kind in self._added else count
                for kind, count in self._found().items()
            }

    def reclaim(self) -> bool:
        """Take the memory back before it is written to; return whether some p.grad lies in it.

        What a program has kept may share the memory of a p.grad that is added to, as in one
        process; and a mean that is in pieces still (`Pending`) is not left to anybody.
        """
        found, self._kept, self._added = self._found(), False, set()
        if found == self._users:
            return False
        arena, own = self._arena, self._own()  # pieces may have been cut since `note`
        here: Counter[Any] = Counter()
        pending = set()
        for kind, slot in zip(arena.kinds, arena.slots, strict=True):
            grad = slot.param.grad
            if type(grad) is Pending:
                pending.add(kind)
            elif grad is not None and slot.holds(grad):
                here[kind] += 1
        for kind in set(arena.kinds):
            if found[kind] <= max(own[kind], self._users[kind]) + here[kind]:
                continue
            if kind in pending or here[kind] == arena.kinds.count(kind):
                self._kept = True
            else:
                arena.move(kind)
                del here[kind]
        self._added = set(here)
        return bool(here or pending)

    def _found(self) -> dict[Any, int]:
        return {kind: _users(flat) for kind, flat in self._arena.flats.items()}

    def _own(self) -> dict[Any, int]:
        """Return what `_found` returns where nothing is lent, by counting our own tensors."""
        arena = self._arena
        mine = [arena.flags, *arena.flats.values()]
        mine += [part.span for part in (*arena.buckets, *arena.parts)]
        for slot in arena.slots:
            mine += [slot.view, slot.own]
        counts = Counter(place_of(tensor) for tensor in {id(t): t for t in mine}.values())
        more = _users(torch.zeros(1, device="cpu")) - 1
        return {kind: counts[place_of(flat)] + more for kind, flat in arena.flats.items()}


def _users(tensor: torch.Tensor) -> int:
    """Return how many tensors use the memory of `tensor`; some versions of torch add one."""
    return storage_use_count(place_of(tensor))
