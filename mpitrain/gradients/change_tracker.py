"""Untouched: whether gradients are still those that the last update has left, on every rank.

Then there is nothing to reduce. A backward within no_sync changes them, and so does a program that
makes its own; one that reduces begins a pass, see `exchange`. No rank can tell by itself: one whose
backward touched no parameter, while others have begun a pass, has seen the same as one that comes
from step(). So the ranks ask each other, by the control word.
"""

from collections.abc import Iterator

import torch

from mpitrain.executors.engine.control import Control
from mpitrain.gradients.exchange import Gradients
from mpitrain.gradients.pending import Pending


class Untouched:
    """Remembers `gradients` as they are at `note`, by the versions that torch counts.

    control: that of all ranks; None where gradients travel between some of them only, who cannot
    ask all: there only an update reduces what is left to reduce.
    """

    def __init__(self, gradients: Gradients, control: Control | None) -> None:
        self._gradients = gradients
        self._control = control
        self._noted: list[tuple[torch.Tensor, int]] = []  # the arena, and what lies outside it

    def note(self) -> None:
        """Take the gradients as they are for those that need no reduction. Local."""
        self._noted = [(tensor, tensor._version) for tensor in self._tensors()]

    def everywhere(self) -> bool:
        """Say whether no rank has gradients to reduce. Collective; False, unasked, within join."""
        if self._control is None:
            return True
        return not self._gradients.attendance.joining and not self._control.anyone(
            self._gradients.lane.lane, not self.here()
        )

    def here(self) -> bool:
        """Say whether none was written or replaced since `note`; it may be cleared. Local."""
        noted = {id(tensor) for tensor, _ in self._noted}
        return (
            all(tensor._version == version for tensor, version in self._noted)
            and all(id(tensor) in noted for tensor in self._tensors())
            and not any(self._replaced())
        )

    def _tensors(self) -> list[torch.Tensor]:
        """Return the arena's memory and the gradients that have no slot there: sparse ones."""
        gradients = self._gradients
        found = list(gradients.arena.flats.values()) if gradients.arena else []
        if not all(gradients.slots):
            found += [
                param.grad
                for param, slot in zip(gradients.params, gradients.slots, strict=True)
                if slot is None and param.grad is not None
            ]
        return found

    def _replaced(self) -> Iterator[bool]:
        """Say of each parameter in the arena whether its gradient is one of the program's own."""
        for param, slot in zip(self._gradients.params, self._gradients.slots, strict=True):
            grad = param.grad
            yield (
                slot is not None
                and grad is not None
                and type(grad) is not Pending
                and not slot.holds(grad)
            )
