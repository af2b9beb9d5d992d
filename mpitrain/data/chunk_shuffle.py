"""The order of `Sampler(chunks=...)`: a shuffle of groups of samples that share a chunk.

Each epoch the samples are permuted within each chunk, the result is cut into groups of
`samples_per_chunk`, and the groups are permuted over the whole dataset. A batch is a range of that
order, so whichever rank and worker gets it decodes one chunk per group instead of one per sample.
The saving needs no cache between batches, and the order depends on neither ranks, workers nor batch
size. The price: a chunk of n samples is decoded n / samples_per_chunk times an epoch, not once.

The order is part of the checkpoint format: see `ORDER`.
"""

from __future__ import annotations

import math
import operator
from bisect import bisect_right
from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from itertools import accumulate
from typing import Any

import numpy

from mpitrain.errors import Mismatch, UsageError


class ChunkShuffle:
    """A permutation of `range(length)` for each seed and epoch, in memory of O(files)."""

    def __init__(self, chunks: Any, samples_per_chunk: int, length: int) -> None:
        if type(samples_per_chunk) is not int or samples_per_chunk < 1:
            raise UsageError(
                f"samples_per_chunk={samples_per_chunk!r}: give an integer, at least 1"
            )
        self.length, self.files = length, _parse(chunks, length)
        self.group = min(samples_per_chunk, max(chunk for _, chunk in self.files))
        self.digest = f"groups of {self.group}, chunk layout {_hash(*self.files) >> 96:08x}"
        sizes = [size for size, _ in self.files]
        self._file_starts = [0, *accumulate(sizes)]
        # Groups are cut from the whole groups of every file, followed by every file's remainder.
        # Otherwise a remainder would shift the groups of all later files across chunk boundaries.
        rests = [size % self.group for size in sizes]
        wholes = [size - rest for size, rest in zip(sizes, rests, strict=True)]
        self._part_starts = [0, *accumulate(wholes + rests)]
        self._part_rows = [0] * len(sizes) + wholes

    def indices(
        self, positions: list[int], seed: int, epoch: int, permuted: Callable[..., Any]
    ) -> list[int]:
        """Return the samples at `positions` of an epoch. `permuted` is `mpitrain.data.permuted`."""
        count, rest = divmod(self.length, self.group)
        # The short group must come last to keep the others aligned with batches. Its samples trade
        # places with those of a random group, or they would be in the dropped tail of every epoch.
        traded = _hash(seed, epoch) % (count + 1)
        pairs = [divmod(position, self.group) for position in positions]
        slots = sorted({slot for slot, _ in pairs} - {count})
        shuffled = permuted(numpy.array(slots, numpy.uint64), count, seed, epoch).tolist()
        groups = {count: count, **dict(zip(slots, shuffled, strict=True))}
        samples = []
        for slot, offset in pairs:
            group = groups[slot]
            if offset < rest and group in (traded, count):
                group = traded + count - group
            samples.append(self._sample(group * self.group + offset, seed, epoch))
        return samples

    def _sample(self, place: int, seed: int, epoch: int) -> int:
        """Return the sample at `place` in the order before the groups are permuted."""
        part = bisect_right(self._part_starts, place) - 1
        row = self._part_rows[part] + place - self._part_starts[part]
        file = part % len(self.files)
        size, chunk = self.files[file]
        if chunk == 1:  # any samples can form a group; adjacent ones would do so in every epoch
            chunk = size
        offset = row % chunk
        first, count = self._file_starts[file] + row - offset, min(chunk, size - row + offset)
        stride, shift = _affine_permutation(first, count, seed, epoch)
        return first + (offset * stride + shift) % count


def check_chunks(saved: object, shuffle: ChunkShuffle | None) -> None:
    """Raise Mismatch unless `saved` is the digest of `shuffle`, or both are None."""
    mine = shuffle.digest if shuffle else None
    if saved != mine:
        raise Mismatch(
            f"the saved position is in a shuffle with {saved or 'no chunks'}, this Sampler has "
            f"{mine or 'no chunks'}; give it the chunks and samples_per_chunk of the saved run, or "
            "load without the Sampler and call set_epoch"
        )


def _parse(chunks: Any, length: int) -> list[tuple[int, int]]:
    """Return (samples, samples per chunk) of each file that is not empty."""
    try:
        pairs = [(length, chunks)] if isinstance(chunks, int | numpy.integer) else chunks
        files = [(operator.index(size), operator.index(chunk)) for size, chunk in pairs]
    except TypeError, ValueError:
        files = []
    if isinstance(chunks, bool) or not files or any(size < 0 or chunk < 1 for size, chunk in files):
        raise UsageError(
            f"chunks={chunks!r:.80}: give the `chunks` of an HDF5Dataset, or the number of samples "
            "in a chunk"
        )
    if (total := sum(size for size, _ in files)) != length:
        raise UsageError(
            f"chunks describes {total} samples, but length={length}; for a Subset with ascending "
            "indices, give the number of its samples in a chunk"
        )
    return [(size, min(chunk, size)) for size, chunk in files if size]


@lru_cache(maxsize=16)  # the samples of a group ask in turn
def _affine_permutation(first: int, count: int, seed: int, epoch: int) -> tuple[int, int]:
    """Return a and b such that (a * i + b) % count permutes the chunk that begins at `first`."""
    stride, shift = divmod(_hash(first, seed, epoch) % count**2, count)
    while math.gcd(stride, count) != 1:
        stride += 1
    return stride, shift


def _hash(*values: object) -> int:
    """Return 128 bits that are the same on every platform."""
    return int.from_bytes(blake2b(repr(values).encode(), digest_size=16).digest(), "little")
