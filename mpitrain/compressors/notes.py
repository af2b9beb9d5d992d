"""Notes: what a talk remembers of each parameter beside a residual, such as a factor or a momentum.

Tensors of any shape under names. As with `Kept`, what a pass writes counts from `commit` on; until
then another pass of the same step reads it, and `drop` forgets it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sequence

import torch

Key = tuple[int, str]  # number of the parameter, name


class Notes:
    """Those of all parameters."""

    def __init__(self) -> None:
        self._held: dict[Key, torch.Tensor] = {}
        self._last: dict[Key, torch.Tensor] = {}  # of the last step; its talks may still write
        self._written: dict[Key, torch.Tensor] = {}  # by the passes since
        self._passes = 0

    def begin(self, adds: bool) -> None:
        """A pass begins. adds: its gradients are added to those of an earlier one. Local."""
        if not adds:
            self.drop()
        self._passes += 1

    def of(self, index: int) -> MutableMapping[str, torch.Tensor]:
        """Return those of one parameter, for a talk of this pass."""
        return _Page(
            index, self._written, self._written if self._passes > 1 else {}, self._last, self._held
        )

    def commit(self) -> None:
        """The step is made. Local."""
        if self._passes:
            self._held |= self._last
            self._last, self._written, self._passes = self._written, {}, 0

    def drop(self) -> None:
        """The gradients are cleared, perhaps without a step. Local."""
        self._written, self._passes = {}, 0

    def level(self, mean: Callable[[torch.Tensor], None]) -> None:
        """Give every rank the mean of what the ranks hold, under the same names. Collective."""
        self._held |= self._last
        self._last = {}
        for key in sorted(self._held):
            flat = self._held[key].reshape(-1).clone()
            mean(flat)
            self._held[key] = flat.view(self._held[key].shape)

    def named(self, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Return them by their name and the parameter's, ":momentum:0.weight". Local."""
        return {
            f":{name}:{names[index]}": tensor
            for (index, name), tensor in (self._held | self._last).items()
        }

    def load(self, names: Sequence[str], tensors: dict[str, torch.Tensor]) -> None:
        """Take what `named` has returned. Local."""
        numbers = {name: number for number, name in enumerate(names)}
        self.drop()
        self._last, self._held = {}, {}
        for key, tensor in tensors.items():
            before, *note = key.split(":", 2)
            if not before and len(note) == 2 and note[1] in numbers:
                self._held[numbers[note[1]], note[0]] = tensor


class _Page(MutableMapping[str, torch.Tensor]):
    """The notes of one parameter: written to one dict, read from the first that has them."""

    def __init__(
        self, index: int, written: dict[Key, torch.Tensor], *read: dict[Key, torch.Tensor]
    ) -> None:
        self._index, self._written, self._read = index, written, read
        self._mine: dict[str, torch.Tensor] = {}

    def __getitem__(self, name: str) -> torch.Tensor:
        if name in self._mine:
            return self._mine[name]
        for known in self._read:
            if (self._index, name) in known:
                return known[self._index, name]
        raise KeyError(name)

    def __setitem__(self, name: str, tensor: torch.Tensor) -> None:
        self._mine[name] = self._written[self._index, name] = tensor

    def __delitem__(self, name: str) -> None:
        raise TypeError("notes are written over, not deleted")

    def __iter__(self) -> Iterator[str]:
        return iter(
            {
                name
                for known in (self._written, *self._read)
                for index, name in known
                if index == self._index
            }
        )

    def __len__(self) -> int:
        return len(list(iter(self)))
