"""Lends pinned host memory to the segments of host staging, from blocks of one size.

torch rounds a pinned allocation up to a power of two, and reuses it only for that size (PyTorch,
ATen/core/CachingHostAllocator.h, `allocate`). One allocation for each bucket or segment would waste
up to half, and each bucket assignment that autotuning tries would pin the gradients again.

Segments are therefore laid end to end in a block. The block starts over when all have come back:

    block 0   |aaaa|aaaa|aaaa|bb|..|      a, b, c: the segments of three buckets
    block 1   |ccc|ccc|............|      the next segment follows here

A segment takes about a quarter of a block at most, so a full block is three quarters used or more.
RankBlocks are never freed.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

BLOCK = 16 << 20  # bytes: a power of two, and four times `staging.SEGMENT`
ALIGNMENT = 256  # bytes: suits every dtype, and no two segments share a cache line


@dataclass(eq=False)
class _Block:
    memory: torch.Tensor  # of uint8
    used: int = 0  # bytes from its start
    loans: int = 0


class PinnedPool[Copy]:
    """The pinned memory of one device. Any thread may use it.

    Args:
        allocate: Returns so many bytes of pinned memory, as a tensor of uint8.
        may_reuse: Says whether memory may be lent again that was given back with this last copy.
    """

    def __init__(self, allocate: Callable[[int], torch.Tensor], may_reuse: Callable[[Copy], bool]):
        self._allocate = allocate
        self._may_reuse = may_reuse
        self._lock = threading.Lock()
        self._current: _Block | None = None
        self._empty: list[_Block] = []
        self._lent: dict[int, tuple[torch.Tensor, _Block]] = {}  # by the id of the tensor
        self._returned: deque[tuple[torch.Tensor, Copy]] = deque()

    def lend(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        """Return an uninitialized flat tensor, of a BLOCK at most. It waits for no stream."""
        nbytes = count * dtype.itemsize
        with self._lock:
            self._reclaim()
            block = self._current
            if block is None or block.used + nbytes > BLOCK:
                block = self._current = self._take_empty()
            host = block.memory[block.used : block.used + nbytes].view(dtype)
            block.used += nbytes + -nbytes % ALIGNMENT
            block.loans += 1
            self._lent[id(host)] = host, block
        return host

    def give_back(self, host: torch.Tensor, last_copy: Copy) -> None:
        """Take back what `lend` returned. `last_copy` may still be reading it.

        It takes no lock: the engine's thread must not wait for a thread that is in the driver.
        """
        self._returned.append((host, last_copy))

    def _reclaim(self) -> None:
        for _ in range(len(self._returned)):
            host, last_copy = self._returned[0]
            if not self._may_reuse(last_copy):
                self._returned.rotate(-1)
                continue
            self._returned.popleft()
            _, block = self._lent.pop(id(host))
            block.loans -= 1
            if block.loans == 0:
                block.used = 0
                if block is not self._current:
                    self._empty.append(block)

    def _take_empty(self) -> _Block:
        return self._empty.pop() if self._empty else _Block(self._allocate(BLOCK))
