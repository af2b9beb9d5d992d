"""Replica: this rank's parameters as flat tensors, and how far they have moved from a common point.

It is what synchronizers of rounds work with: after some steps of its own a rank has its parameters
somewhere else than the others; `measure` says where from the `anchors`, which all ranks share, and
whatever is made of that is set for everybody by `settle`. Moves travel in parts, like gradients, so
that any compressor can pack them.

Memory: the parameters twice, in float32 where they have 16 bits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from mpitrain.compressors.exchange import ACCUMULATION_DTYPES
from mpitrain.gradients.arena import Arena

PART_BYTES = 25 << 20  # of what travels at once
PIECE = 1 << 16  # numbers whose squares are summed in float32: 20 times as fast as in float64
Flats = dict[Any, torch.Tensor]


class Replica:
    """Those of `params` that `order` names, of which a part has at most PART_BYTES.

    codes: {index: compressor} of those that do not travel dense.
    """

    def __init__(
        self, params: Sequence[torch.Tensor], codes: Mapping[int, Any], order: Sequence[int]
    ) -> None:
        shapes = {
            i: params[i]
            if params[i].dtype not in ACCUMULATION_DTYPES
            else torch.empty_like(params[i], dtype=ACCUMULATION_DTYPES[params[i].dtype])
            for i in order
        }
        self.arena = Arena(shapes, order, PART_BYTES, codes=codes)  # of what has moved
        self._views = [slot.view for slot in self.arena.slots]
        self._mine = [params[slot.index] for slot in self.arena.slots]
        self._rounded = bool(ACCUMULATION_DTYPES.keys() & {param.dtype for param in self._mine})
        self.anchors: Flats = {}
        self._anchored: list[torch.Tensor] = []

    @torch.no_grad()
    def hold_at(self, anchors: Mapping[int, torch.Tensor]) -> None:
        """Take `anchors` for the common point, and the parameters where they lack one. Local."""
        self.hold()
        for index, anchor in self.anchors_by_index().items():
            if index in anchors:
                anchor.copy_(anchors[index])

    def anchors_by_index(self) -> dict[int, torch.Tensor]:
        """Return views of the common point, by the index of the parameter."""
        return {
            slot.index: anchor
            for slot, anchor in zip(self.arena.slots, self._anchored, strict=True)
        }

    def views_of(self, flats: Flats) -> list[torch.Tensor]:
        """Return the parameters' places in `flats`, which are laid out like the arena."""
        return [
            torch.as_strided(flats[kind], view.size(), view.stride(), view.storage_offset())
            for kind, view in zip(self.arena.kinds, self._views, strict=True)
        ]

    def frozen(self) -> list[torch.Tensor]:
        """Return the places in the arena of parameters that training does not move any more."""
        return [
            view
            for view, param in zip(self._views, self._mine, strict=True)
            if not param.requires_grad
        ]

    @torch.no_grad()
    def hold(self) -> None:
        """Take the parameters as they are for the common point: all ranks have the same."""
        if not self.anchors:
            self.anchors = {kind: torch.zeros_like(flat) for kind, flat in self.arena.flats.items()}
            self._anchored = self.views_of(self.anchors)
        _each(torch._foreach_copy_, self._anchored, self._mine)

    @torch.no_grad()
    def back(self) -> None:
        """Set the parameters to the common point."""
        _each(torch._foreach_copy_, self._mine, self._anchored)

    @torch.no_grad()
    def read(self) -> None:
        """Write the parameters into the arena."""
        _each(torch._foreach_copy_, self._views, self._mine)

    @torch.no_grad()
    def write(self) -> None:
        """Set the parameters to what the arena holds."""
        _each(torch._foreach_copy_, self._mine, self._views)

    @torch.no_grad()
    def measure(self) -> None:
        """Write into the arena how far the parameters have moved from the common point."""
        self.read()
        _each(torch._foreach_sub_, self._views, self._anchored)
        for slot, param in zip(self.arena.slots, self._mine, strict=True):
            slot.used = param.requires_grad or bool(slot.view.any())  # else what is owed waits

    @torch.no_grad()
    def settle(self, stay: float = 0.0) -> None:
        """Move the common point by what the arena holds, and the parameters there.

        stay: how much of the way they keep from it.
        """
        _each(torch._foreach_add_, self._anchored, self._views)
        if stay:
            _each(torch._foreach_copy_, self._views, self._mine)
            _each(torch._foreach_lerp_, self._views, self._anchored, 1 - stay)
            self.write()
            return
        _each(torch._foreach_copy_, self._mine, self._anchored)
        if self._rounded:
            self.hold()

    @torch.no_grad()
    def shift(self, flats: Flats, factor: float) -> None:
        """Add `factor` times `flats` to the parameters; once to those that share their memory."""
        pairs = {
            param.data_ptr(): (param, view)
            for param, view in zip(self._mine, self.views_of(flats), strict=True)
        }.values()
        if not self._rounded:
            _each(
                torch._foreach_add_,
                [param for param, _ in pairs],
                [view for _, view in pairs],
                alpha=factor,
            )
            return
        for param, view in pairs:  # rounded once
            param.copy_(param.to(view.dtype).add_(view, alpha=factor))

    @torch.no_grad()
    def advance(self) -> None:
        """Move the common point by what the arena holds, and leave the parameters."""
        _each(torch._foreach_add_, self._anchored, self._views)

    def copied(self) -> Flats:
        """Return a copy of what the arena holds."""
        return {kind: flat.clone() for kind, flat in self.arena.flats.items()}

    def length(self) -> float:
        """Return the length of what the arena holds, as one vector."""
        lengths = [
            torch.stack(torch._foreach_norm(flat.split(PIECE))).double().norm().item()
            for flat in self.arena.flats.values()
            if flat.numel()
        ]
        return sum(length**2 for length in lengths) ** 0.5


def _each(
    change: Callable[..., None], tensors: Sequence[torch.Tensor], *others: Any, **options: Any
) -> None:
    """Change each of `tensors`. There are none while all parameters are frozen."""
    if tensors:
        change(tensors, *others, **options)


def trained(params: Sequence[torch.Tensor]) -> list[int]:
    """Return which of `params` training can move now: not those that are frozen."""
    return [
        i
        for i, param in enumerate(params)
        if param.requires_grad and (param.is_floating_point() or param.is_complex())
    ]


def dealt(params: Sequence[torch.Tensor], order: Sequence[int], hands: int) -> list[list[int]]:
    """Deal `order` into lists of about as many bytes, each in the order given.

    The largest first, each to who has least: neighbours come apart, as the authors of Streaming
    DiLoCo advise for layers.
    """
    found: list[list[int]] = [[] for _ in range(hands)]
    nbytes = [0] * hands
    for index in sorted(order, key=lambda i: -params[i].nbytes):
        least = nbytes.index(min(nbytes))
        found[least].append(index)
        nbytes[least] += params[index].nbytes
    return [sorted(hand, key=list(order).index) for hand in found]
