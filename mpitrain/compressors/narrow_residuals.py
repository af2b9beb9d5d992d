"""Holds the error-feedback residuals of parameter deltas in 8 bits; see `int8_blocks`."""

from collections import defaultdict
from math import hypot
from typing import Any

import torch
from torch import Tensor

from mpitrain.compressors.error_feedback import (
    Kind,
    NarrowSpans,
    ResidualBuffer,
    Spans,
    has_feedback,
)
from mpitrain.compressors.int8_blocks import Int8Blocks


class NarrowResiduals(ResidualBuffer):
    """Stores float32 residuals as `Int8Blocks`, by parameter or piece; others as the base does.

    Exchanges overwrite them, as with `in_place`, and take whole buckets. A state dict has copies.
    `average` would leave them out: a save calls `clear` first.
    """

    def __init__(self) -> None:
        super().__init__(lambda kind: has_feedback(kind) and not _is_narrow(kind))
        self.in_place = True
        self._blocks: dict[int, Int8Blocks] = {}  # by parameter index
        self._buckets: dict[tuple[Kind, int], list[Int8Blocks]] = {}  # by their offset

    def take_spans(self, kind: Kind, span: Tensor) -> Spans | NarrowSpans:
        if not _is_narrow(kind):
            return super().take_spans(kind, span)
        return NarrowSpans(self._buckets.get((kind, int(span.storage_offset())), []))

    def multiply(self, factor: float) -> None:
        super().multiply(factor)
        if self._blocks:  # the next exchange makes the scales powers of two again
            torch._foreach_mul_([blocks.scales for blocks in self._blocks.values()], factor)

    def norm(self) -> float:
        chunks = (chunk for blocks in self._blocks.values() for _, chunk in blocks.chunks())
        norms = [torch.linalg.vector_norm(chunk.decode()) for chunk in chunks]
        return hypot(super().norm(), *(norm.item() for norm in norms))

    def clear(self) -> None:
        super().clear()
        self._blocks, self._buckets = {}, {}

    def _copy_loaded(self) -> None:
        loaded, self._blocks, self._buckets = dict(self._loaded), {}, defaultdict(list)
        super()._copy_loaded()
        for slot in self._narrow_slots():
            index, bucket = slot.index, slot.bucket
            count = slot.view.numel()
            if index in self._pieces:
                place = self._pieces[index].place
                count = place.stop - place.start
            self._blocks[index] = Int8Blocks.zeros(count, bucket.kind[1])
            if count:  # else it has no segment
                self._buckets[bucket.kind, bucket.span.storage_offset()].append(self._blocks[index])
            if index in loaded and loaded[index].shape == slot.view.shape:
                view = self._decode(slot)
                self._write(index, view, loaded.pop(index))
                self._blocks[index].store(view.as_strided((count,), (1,)))

    def _read_all(self, device: str | None = None) -> dict[int, Tensor]:
        slots = self._narrow_slots()
        narrow = {slot.index: self._read(slot.index, self._decode(slot), device) for slot in slots}
        return super()._read_all(device) | narrow

    def _narrow_slots(self) -> list[Any]:
        slots = self._layout.slots if self._layout else []
        return [slot for slot in slots if _is_narrow(slot.bucket.kind)]

    def _decode(self, slot: Any) -> Tensor:
        """Return a copy in the form of `_views`: a flat piece, or shaped like the parameter."""
        flat = self._blocks[slot.index].to(torch.float32)
        if slot.index in self._pieces:
            return flat
        return flat.as_strided(slot.view.size(), slot.view.stride())


def _is_narrow(kind: Kind) -> bool:
    return has_feedback(kind) and kind[0] == torch.float32
