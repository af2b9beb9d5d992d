"""Makes a DataLoader read the batches that this job has claimed."""

import random
import zlib
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy
import torch

from mpitrain.checkpoint.contents import rng
from mpitrain.data import Sampler
from mpitrain.errors import UsageError
from mpitrain.shared_run.decisions import Range

_END = object()


class Feed:
    """An iterator over `loader`, which restarts it only if it has read all that was claimed."""

    def __init__(self, sampler: Sampler, loader: Any, claimed: deque[Range]) -> None:
        self._sampler, self._loader = sampler, loader
        self.claimed = claimed  # not yet returned; equal on all ranks
        self._unread = claimed.copy()  # those that the loader has not asked for
        self._items: Iterator[Any] = iter(())
        prefetch = getattr(loader, "prefetch_factor", None) or 0
        self.read_ahead = 2 + prefetch * getattr(loader, "num_workers", 0)

    def extend(self, batches: list[Range]) -> None:
        self.claimed.extend(batches)
        self._unread.extend(batches)

    def __next__(self) -> tuple[Range, Any]:
        item = next(self._items, _END)
        if item is _END and len(self._unread) == len(self.claimed):
            with self._sampler.reading_at(_positions(self._unread, self._sampler.global_batch)):
                self._items = iter(self._loader)
                item = next(self._items, _END)
        if item is _END or len(self._unread) == len(self.claimed):
            raise UsageError(
                f"batches(sampler, {self._loader!r:.60}): the loader must yield one item for each "
                "batch of this sampler; pass DataLoader(dataset, batch_sampler=sampler)"
            )
        return self.claimed.popleft(), item


def _positions(unread: deque[Range], size: int) -> Iterator[int]:
    """As a method of `Feed`, it would form a cycle that keeps the loader's workers alive."""
    while unread:
        yield unread.popleft()[1] - size


def reseed(position: int) -> None:
    """Derive new random streams for the job that starts at `position` of the data.

    Each stream follows from its own state, so ranks that had equal streams still do.
    """
    states = rng.capture()
    setters = {"torch_cpu": torch.manual_seed, "numpy": numpy.random.seed, "python": random.seed}
    for name, set_seed in dict[str, Any](setters).items():
        set_seed(zlib.crc32(states[name] + b"%d" % position))
