"""Kept: what a method keeps of each parameter between steps, such as the residual of a compressor.

It lies in flat tensors laid out like the arena of the gradients, so that a bucket has its span of
it, and moves along when the arena is laid out anew; but it belongs to parameters, under whose names
checkpoints have it. Sums are made in it, so it has 32 bits where the gradients have 16.

A pass encodes before it is known whether the step will be made: GradScaler may skip it, or the
program may clear the gradients. So what a pass leaves behind is written beside what counts, and
counts from `commit` on; until then another pass of the same step goes on from there, and `drop`
forgets it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any

import torch

from mpitrain.compressors.exchange import ACCUMULATION_DTYPES

STEPS_KEY = ":turn"  # the name of the number of steps; no parameter has a colon in its own


class ResidualBuffer:
    """One number for each of the gradients in `arena`, zero at first.

    chosen(kind): whether something is kept of what is of this kind in the arena.
    """

    def __init__(self, chosen: Any) -> None:
        self._chosen = chosen
        self._arena: Any = None
        self._flats: dict[Any, torch.Tensor] = {}  # what counts, by kind
        self._written: dict[Any, torch.Tensor] = {}  # by the passes since the last step
        self._passes = 0
        self.steps = 0  # steps so far
        self.state = CompressorState()  # what talks remember beside it
        self._loaded: dict[int, torch.Tensor] = {}  # of a checkpoint, until there is an arena

    def begin(self, arena: Any, adds: bool) -> None:
        """A pass begins. adds: its gradients are added to those of an earlier one. Local."""
        if self._arena is None or self._arena.flats is not arena.flats:
            self._lay_out(arena)
        self._arena = arena
        self._passes = self._passes + 1 if adds else 1
        self.state.begin(adds)

    @property
    def accumulating(self) -> bool:
        """Whether this pass adds to the gradients of another one of the same step."""
        return self._passes > 1

    def spans(self, kind: Any, span: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return (what is owed, where to write what will be) for a span of the gradients."""
        lo = span.storage_offset()
        counts, written = (
            flats[kind][lo : lo + span.numel()] for flats in (self._flats, self._written)
        )
        # after an overflow a program may set gradients to zeros by itself, without `drop`
        goes_on = self.accumulating and bool(written.sum().isfinite())
        return written if goes_on else counts, written

    def commit(self) -> None:
        """The step is made: what the passes since the last one have written counts. Local."""
        if self._passes:
            self._flats, self._written = self._written, self._flats
            self.steps += 1
            self.state.commit()
        self._passes = 0

    def discard(self) -> None:
        """The gradients are cleared, perhaps without a step. Local."""
        self._passes = 0
        self.state.discard()

    def average(self, mean: Any) -> None:
        """Give every rank the mean of what the ranks keep: the same is owed. Collective.

        mean(flat): make a flat tensor the mean over the ranks, in place.
        """
        for flat in self._flats.values():
            mean(flat)
        self.state.average(mean)

    def norm(self) -> float:
        """Return the length of all that is kept here. Local."""
        norms = [
            torch.linalg.vector_norm(flat, dtype=torch.float64).item() ** 2
            for flat in self._flats.values()
        ]
        return sum(norms) ** 0.5

    def state_dict(self, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Return what is kept by the names of the parameters, each shaped like its own. Local."""
        found = self.state.state_dict(names)
        if self._arena is None:
            found |= {names[index]: tensor for index, tensor in self._loaded.items()}
        else:
            found |= {
                names[slot.index]: view.contiguous() for slot, view in self._views(self._arena)
            }
        coded = self._arena is not None and any(
            kind != "flags" and kind[2] is not None for kind in self._arena.flats
        )
        return found | (
            {STEPS_KEY: torch.tensor(self.steps)}
            if coded or found or (self._arena is None and self.steps)
            else {}
        )

    def load_state_dict(self, names: Sequence[str], tensors: dict[str, torch.Tensor]) -> None:
        """Take what `named` has returned; what lacks is zero. Local."""
        numbers = {name: number for number, name in enumerate(names)}
        self._loaded = {
            numbers[name]: tensor for name, tensor in tensors.items() if name in numbers
        }
        self._passes = 0
        self.steps = int(tensors.get(STEPS_KEY, 0))
        self.state.load_state_dict(names, tensors)
        if self._arena is not None:
            for flat in self._flats.values():
                flat.zero_()
            self._take_loaded()

    def release(self) -> dict[int, torch.Tensor]:
        """Keep nothing more; return what is owed, by the number of the parameter. Local."""
        owed = self._loaded
        if self._arena is not None:
            owed = {slot.index: view for slot, view in self._views(self._arena)}
        self._arena, self._flats, self._written = None, {}, {}
        self.load_state_dict((), {})
        return owed

    def _lay_out(self, arena: Any) -> None:
        """Make room for an arena that is laid out anew, and move what there is."""
        before = (
            [(slot.index, view) for slot, view in self._views(self._arena)]
            if self._arena is not None
            else []
        )
        self._flats = {
            kind: torch.zeros_like(flat, dtype=ACCUMULATION_DTYPES.get(flat.dtype, flat.dtype))
            for kind, flat in arena.flats.items()
            if self._chosen(kind)
        }
        self._written = {kind: torch.zeros_like(flat) for kind, flat in self._flats.items()}
        self._arena, self._passes = arena, 0
        self._loaded |= dict(before)
        self._take_loaded()

    def _take_loaded(self) -> None:
        for slot, view in self._views(self._arena):
            tensor = self._loaded.get(slot.index)
            if tensor is not None and tensor.shape == view.shape:
                view.copy_(tensor)
        self._loaded = {}

    def _views(self, arena: Any) -> Iterator[tuple[Any, torch.Tensor]]:
        """Yield each slot of the arena of which something is kept, with a view of that."""
        for kind, slot in zip(arena.kinds, arena.slots, strict=True):
            if kind in self._flats:
                yield (
                    slot,
                    torch.as_strided(
                        self._flats[kind],
                        slot.view.size(),
                        slot.view.stride(),
                        slot.view.storage_offset(),
                    ),
                )


Key = tuple[int, str]  # number of the parameter, name


class CompressorState:
    """Those of all parameters."""

    def __init__(self) -> None:
        self._held: dict[Key, torch.Tensor] = {}
        self._last: dict[Key, torch.Tensor] = {}  # of the last step; its talks may still write
        self._written: dict[Key, torch.Tensor] = {}  # by the passes since
        self._passes = 0

    def begin(self, adds: bool) -> None:
        """A pass begins. adds: its gradients are added to those of an earlier one. Local."""
        if not adds:
            self.discard()
        self._passes += 1

    def for_param(self, index: int) -> MutableMapping[str, torch.Tensor]:
        """Return those of one parameter, for a talk of this pass."""
        return _Page(
            index, self._written, self._written if self._passes > 1 else {}, self._last, self._held
        )

    def commit(self) -> None:
        """The step is made. Local."""
        if self._passes:
            self._held |= self._last
            self._last, self._written, self._passes = self._written, {}, 0

    def discard(self) -> None:
        """The gradients are cleared, perhaps without a step. Local."""
        self._written, self._passes = {}, 0

    def average(self, mean: Callable[[torch.Tensor], None]) -> None:
        """Give every rank the mean of what the ranks hold, under the same names. Collective."""
        self._held |= self._last
        self._last = {}
        for key in sorted(self._held):
            flat = self._held[key].reshape(-1).clone()
            mean(flat)
            self._held[key] = flat.view(self._held[key].shape)

    def state_dict(self, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Return them by their name and the parameter's, ":momentum:0.weight". Local."""
        return {
            f":{name}:{names[index]}": tensor
            for (index, name), tensor in (self._held | self._last).items()
        }

    def load_state_dict(self, names: Sequence[str], tensors: dict[str, torch.Tensor]) -> None:
        """Take what `named` has returned. Local."""
        numbers = {name: number for number, name in enumerate(names)}
        self.discard()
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
