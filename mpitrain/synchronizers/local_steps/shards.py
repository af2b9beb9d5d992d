"""Divides the flat buffers of a `Replica` among the ranks, for an update that works by element.

    flat      |       block 0       |    block 1    |
    owner     |   0   |  1   |  2   |  0  | 1  | 2  |

A reduce-scatter leaves each rank the mean of its chunks, and an all-gather distributes what it has
made of them. Together they send as much as an all-reduce.
"""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import SupportsFloat

import torch

from mpitrain.collectives.step import chunk_bounds
from mpitrain.synchronizers.local_steps.drift import SampledNorm
from mpitrain.synchronizers.local_steps.replica import PART_BYTES, Flats, flat_offsets
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.dtensors import by_sharding
from mpitrain.utils.protocols import wait_for_transfer


class Shards:
    """This rank's chunks of any `Replica` without a compressor. The constructor is collective."""

    def __init__(self, tools: Tools) -> None:
        self._params, self._meter, self._rank = tools.params, tools.meter, tools.comm.rank
        self._shardings = tools.shards.ids
        self._channel = tools.open_channel("shards")
        self._bounds = cache(partial(chunk_bounds, chunks=tools.comm.size))

    def slices(self, order: Sequence[int]) -> dict[int, list[slice]]:
        """Return the elements that this rank owns of each parameter, in their order in memory."""
        slices: dict[int, list[slice]] = {index: [] for index in order}
        layouts = (flat_offsets(self._params, each) for each in by_sharding(order, self._shardings))
        for (dtype, _), (offsets, total) in (item for each in layouts for item in each.items()):
            length = PART_BYTES // dtype.itemsize
            for index, offset in offsets.items():
                count = self._params[index].numel()
                for block in range(offset - offset % length, offset + count, length):
                    own = self._own(min(length, total - block))
                    lo, hi = block + own.start - offset, block + own.stop - offset
                    if max(lo, 0) < min(hi, count):
                        slices[index].append(slice(max(lo, 0), min(hi, count)))
        return slices

    def reduce_scatter(self, flats: Flats) -> None:
        """Average this rank's chunks; the others become undefined. Collective and blocking."""
        for block in _blocks(flats):
            wait_for_transfer(self._channel.reduce_scatter(block, op="mean", what="deltas"))
            self._meter.send(block.nbytes, 1)

    def all_gather(self, flats: Flats, what: str) -> None:
        """Give all ranks the chunks of each. Collective and blocking."""
        for block in _blocks(flats):
            wait_for_transfer(self._channel.all_gather(block, what=what))
            self._meter.send(block.nbytes, 1)

    def norm(self, flats: Flats) -> SupportsFloat:
        """Return the L2 norm of the chunks of all ranks, on the device. Collective."""
        chunks = [block[self._own(block.numel())] for block in _blocks(flats)]
        total = SampledNorm(chunks).squared()
        wait_for_transfer(self._channel.all_reduce(total, op="sum", what="norm of the deltas"))
        return total.sqrt_()

    def _own(self, count: int) -> slice:
        return slice(*self._bounds(count)[self._rank : self._rank + 2])


def _blocks(flats: Flats) -> Iterator[torch.Tensor]:
    for flat in flats.values():
        if flat.numel():
            yield from flat.split(PART_BYTES // flat.element_size())
