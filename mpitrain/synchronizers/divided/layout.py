"""Decides which elements of each parameter each rank of a node owns."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors import Compressor
from mpitrain.compressors.hierarchical import Hierarchy
from mpitrain.gradients.arena import Arena, Bucket, Part, Slot
from mpitrain.synchronizers.local_steps.replica import PART_BYTES, Flats, wide_dtype
from mpitrain.utils.subclasses import meta_like


class Cut(NamedTuple):
    """How a tensor like a parameter is divided. Elements count in their order in memory."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype  # of at least 32 bits
    bounds: tuple[int, ...]  # rank r of the node owns bounds[r] to bounds[r + 1]

    def piece(self, rank: int) -> slice:
        return slice(self.bounds[rank], self.bounds[rank + 1])

    def shaped(self, flat: Tensor) -> Tensor:
        return flat.as_strided(self.shape, self.stride)

    @property
    def is_row_major(self) -> bool:
        return torch.empty_strided(self.shape, self.stride, device="meta").is_contiguous()


class ShardLayout:
    """The buckets of the parameters in `order`, their shards, and the `cuts` that follow."""

    def __init__(
        self,
        params: Sequence[Tensor],
        order: Sequence[int],
        codecs: Mapping[int, Compressor],
        hierarchy: Hierarchy,
    ) -> None:
        templates = {i: meta_like(params[i]).to(wide_dtype(params[i])) for i in order}
        self.whole: Any = Arena(templates, order, PART_BYTES, codes=codecs, layout_only=True)
        self.shard_bounds = hierarchy.shard_bounds(self.whole)
        self.rank, self.device = hierarchy.local_rank, params[0].device
        self.cuts = {slot.index: self._cut(slot) for slot in self.whole.slots}
        # Residuals mirror this one, so they outlive the memory of the anchors.
        self.without_memory = ShardArena(self, torch.device("meta"))

    def _cut(self, slot: Slot) -> Cut:
        view = slot.view
        start = view.storage_offset() - slot.bucket.span.storage_offset()
        bounds = (min(max(x - start, 0), view.numel()) for x in self.shard_bounds[slot.bucket])
        return Cut(view.shape, view.stride(), view.dtype, tuple(bounds))

    def shard(self, bucket: Bucket) -> slice:
        """Return this rank's range of the span of `bucket`."""
        return slice(*self.shard_bounds[bucket][self.rank : self.rank + 2])


class ShardArena:
    """An `Arena` of this rank's shards, one after another. A slot's view is its flat piece."""

    def __init__(self, layout: ShardLayout, device: torch.device) -> None:
        self.layout = layout
        self.buckets: list[Bucket] = []
        self.parts: list[Part] = []
        buckets = [bucket for bucket in layout.whole.buckets if bucket.slots]
        starts, counts = {}, dict.fromkeys(map(self._kind, buckets), 0)
        for bucket in buckets:
            starts[bucket] = counts[self._kind(bucket)]
            counts[self._kind(bucket)] += len(bucket.span[layout.shard(bucket)])
        self.flats: Flats = {
            kind: torch.zeros(count, dtype=kind[0], device=device) for kind, count in counts.items()
        }
        for bucket in buckets:
            self._add(bucket, starts[bucket])
        slots = {slot.index: slot for bucket in self.buckets for slot in bucket.slots}
        self.slots = [slots[index] for index in layout.whole.order]
        self.kinds = [slot.bucket.kind for slot in self.slots]

    def _kind(self, bucket: Bucket) -> tuple[Any, ...]:
        dtype, _, codec = bucket.kind
        return dtype, self.layout.device, codec

    def _add(self, whole: Bucket, start: int) -> None:
        """Add the shard of the bucket `whole`, from element `start` of its flat tensor on."""
        layout, kind = self.layout, self._kind(whole)
        shard = layout.shard(whole)
        span = self.flats[kind][start : start + shard.stop - shard.start]
        origin = whole.span.storage_offset() + shard.start
        slots = []
        for slot in whole.slots:
            piece = layout.cuts[slot.index].piece(layout.rank)
            first = max(slot.view.storage_offset() - origin, 0)
            slots.append(Slot(slot.index, None, span[first : first + piece.stop - piece.start]))
        bucket = Bucket(whole.index, slots, span, kind)
        self.buckets.append(bucket)
        part = Part(len(self.parts), bucket, span, f"bucket {whole.index}")
        part.shift, part.bounds = origin - start, layout.shard_bounds[whole]
        bucket.parts.append(part)
        self.parts.append(part)
