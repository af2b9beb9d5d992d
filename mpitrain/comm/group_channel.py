"""The `Channel` interface on the collectives of a torch.distributed process group.

A process group matches collectives by the order in which they are issued, so all channels share
one queue. `Work.done` is true only after `Work.wait`: a caller that polls then makes the same
decisions, and issues the same collectives, on all ranks whatever the timing.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import cache, lru_cache, partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain import trace
from mpitrain.collectives.step import chunk_bounds
from mpitrain.utils.protocols import Bounds

Sizes = list[int] | None  # bytes for each rank; None if they are equal
OPS = {"sum": "SUM", "mean": "SUM", "max": "MAX", "min": "MIN"}
MAX_PADDING = 1.5  # padded length / length; beyond it each chunk is a collective of its own


class Channel:
    """The collectives of `utils.protocols.Channel`.

    group_of(x) returns the process group for a tensor. CPU tensors are sent from the device `host`.
    With `ordered`, GPU collectives run one at a time on the side stream: the kernels of several
    NCCL communicators can deadlock unless they have the same order on all GPUs.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        group_of: Callable[[Tensor], Any],
        host: str = "cpu",
        nccl: bool = False,
        ordered: bool = False,
    ) -> None:
        self.lane = self.direct = self
        self.waited, self._nccl, self._ordered = 0.0, nccl, ordered
        self._rank, self._size, self._group_of, self._host = rank, size, group_of, host

    def enqueue(self, function: Callable[[], None], tensors: Sequence[Tensor], what: str) -> Work:
        """See `utils.protocols.NcclChannel`. It calls `function` at once."""
        stream = side_stream(tensors[0].device)
        stream.wait_stream(torch.cuda.current_stream(stream.device))
        for tensor in tensors:
            tensor.record_stream(stream)
        with torch.cuda.stream(stream):
            function()
        event = stream.record_event()
        done = SimpleNamespace(wait=lambda: event.wait(torch.cuda.current_stream(stream.device)))
        return Work(self, done, tensors[0], tensors[0])

    def _start(self, collective: Callable[..., Any], x: Tensor, *others: Tensor) -> Any:
        """Start `collective`, which uses these tensors, and return an object with `wait()`."""
        start = partial(collective, group=self._group_of(x), async_op=True)
        if self._ordered and x.is_cuda and torch.cuda.current_stream() != side_stream(x.device):
            return self.enqueue(lambda: start().wait(), [x, *others], "")._work
        return start()  # an exchange on the side stream completes each collective at once

    def bind(self, collective: str, flat: Tensor, *args: Any, **options: Any) -> SimpleNamespace:
        return SimpleNamespace(start=partial(getattr(self, collective), flat, *args, **options))

    def all_reduce(self, flat: Any, op: str = "mean", *_: Any, **__: Any) -> Work:
        x = self._stage(flat := torch.as_tensor(flat, device=getattr(flat, "device", "cpu")))
        if op == "mean":
            x.div_(self._size)  # before the sum, as DDP does: 16-bit sums could overflow
        work = self._start(partial(dist.all_reduce, x, getattr(dist.ReduceOp, OPS[op])), x)
        return Work(self, work, x, flat)

    def broadcast(self, flat: Tensor, root: int = 0, *_: Any, **__: Any) -> Work:
        x = self._stage(flat)
        work = self._start(partial(dist.broadcast, _bytes(x), group_src=root), x)
        return Work(self, work, x, flat)

    def reduce_scatter(
        self, flat: Tensor, op: str = "mean", what: str | None = None, bounds: Bounds = None
    ) -> Work:
        """A mean may divide after the sum, so `flat` should have at least 32 bits."""
        size, sizes = self._size, self._chunk_sizes(flat, bounds)
        own = self._own_chunk(flat, bounds)
        if bounds and _is_unbalanced(sizes):
            work = self._for_each_chunk(dist.reduce, "group_dst", flat, bounds)
        elif flat.is_cpu or not self._nccl or flat.is_complex():
            # gloo's reduce-scatter is an all-reduce, and NCCL's takes no complex numbers.
            rows = flat.new_empty(size, own.numel())
            work = self.all_to_all_into(rows, flat, [own.nbytes] * size, list(sizes))
            work.finish = lambda: {"sum": torch.sum, "mean": torch.mean}[op](rows, 0, out=own)
            work.value = flat
            return work
        elif len(set(sizes)) == 1:  # NCCL's all-to-all would allocate buffers for each pair of GPUs
            scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
            work = Work(self, self._start(partial(scatter, own, flat), flat), flat, flat)
        else:
            terms = [chunk.view(flat.dtype) for chunk in _bytes(flat).split(sizes)]
            uneven = partial(dist.reduce_scatter, own, terms)
            work = Work(self, self._start(uneven, flat), flat, flat)
        work.finish = lambda: own.div_({"sum": 1, "mean": size}[op])
        return work

    def _for_each_chunk(self, call: Any, root: str, flat: Tensor, bounds: Sequence[int]) -> Work:
        """Start `call` in place on each chunk, with the chunk's rank as the argument `root`."""
        x = self._stage(flat)
        works = [
            self._start(partial(call, x[lo:hi], **{root: rank}), x)
            for rank, (lo, hi) in enumerate(pairwise(bounds))
            if lo < hi
        ]
        return Work(self, SimpleNamespace(wait=lambda: [work.wait() for work in works]), x, flat)

    def _own_chunk(self, flat: Tensor, bounds: Bounds) -> Tensor:
        bounds = bounds or chunk_bounds(flat.numel(), self._size)
        return flat[bounds[self._rank] : bounds[self._rank + 1]]

    def _chunk_sizes(self, flat: Tensor, bounds: Bounds) -> tuple[int, ...]:
        """Return the bytes of each rank's chunk."""
        return _sizes_of(tuple(bounds or chunk_bounds(flat.numel(), self._size)), flat.itemsize)

    def all_gather(self, flat: Tensor, what: str | None = None, bounds: Bounds = None) -> Work:
        if bounds is None and flat.numel() % self._size == 0:
            return self._all_gather_even(flat)
        size, sizes = self._size, self._chunk_sizes(flat, bounds)
        if len(set(sizes)) == 1:
            return self._all_gather_even(flat)
        if bounds and _is_unbalanced(sizes):
            return self._for_each_chunk(dist.broadcast, "group_src", flat, bounds)
        if flat.is_cpu or not self._nccl:  # only NCCL gathers chunks of several lengths
            own = self._own_chunk(flat, bounds)
            return self.all_to_all_into(flat, own.repeat(size), list(sizes), [own.nbytes] * size)
        chunks = list(_bytes(flat).split(sizes))
        work = self._start(partial(dist.all_gather, chunks, chunks[self._rank]), flat)
        return Work(self, work, flat, flat)

    def _all_gather_even(self, flat: Tensor) -> Work:
        x = self._stage(flat)
        whole, nbytes = _bytes(x), x.nbytes // self._size
        own = whole[self._rank * nbytes : (self._rank + 1) * nbytes]
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        return Work(self, self._start(partial(gather, whole, own), x), x, flat)

    def all_to_all(self, flat: Tensor, what: str | None = None) -> Work:
        out = torch.empty_like(flat)
        return self.all_to_all_into(out, flat)

    def swap(self, flat: Tensor, to: int, source: int | None = None, what: Any = None) -> Work:
        """Send the first half of `flat` to rank `to`, and fill the second from rank `source`."""
        sent, received = flat.view(2, -1)
        source = to if source is None else source
        sends, receives = (peer != self._rank or to == source for peer in (to, source))
        send_sizes = [sent.nbytes * (sends and rank == to) for rank in range(self._size)]
        receive_sizes = [sent.nbytes * (receives and rank == source) for rank in range(self._size)]
        out, message = received if receives else received[:0], sent if sends else sent[:0]
        work = self.all_to_all_into(out, message, receive_sizes, send_sizes)
        work.value = received
        return work

    def all_to_all_into(
        self, out: Tensor, flat: Tensor, out_sizes: Sizes = None, sizes: Sizes = None
    ) -> Work:
        x = self._stage(out)
        sent = _bytes(self._stage(flat))
        all_to_all = partial(dist.all_to_all_single, _bytes(x), sent, out_sizes, sizes)
        return Work(self, self._start(all_to_all, x, sent), x, out)

    def _stage(self, x: Tensor) -> Tensor:
        """Return `x`, or a copy on the current GPU if the backend (NCCL) takes no CPU tensors."""
        return x.to(self._host) if x.is_cpu else x


@lru_cache(maxsize=1024)
def _sizes_of(bounds: tuple[int, ...], itemsize: int) -> tuple[int, ...]:
    return tuple((hi - lo) * itemsize for lo, hi in pairwise(bounds))


def _is_unbalanced(sizes: Sequence[int]) -> bool:
    """Return whether a row of the longest chunk for each rank would take too much memory."""
    return max(sizes) * len(sizes) > MAX_PADDING * sum(sizes)


@cache
def side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return one stream for all channels, because the allocator keeps memory for each stream."""
    return torch.cuda.Stream(device, priority=-1)  # the link waits for these short kernels


def _bytes(x: Tensor) -> Tensor:
    """View `x` as bytes, because backends differ in the dtypes that they accept."""
    if x.stride() != (1,):  # each view takes the host microseconds
        x = x.as_strided((1,), (1,)) if x.numel() == 1 else x.view(-1)  # it may have any stride
    return x if x.dtype is torch.uint8 else x.view(torch.uint8)


class Work:
    """A collective in flight. Its result is in `staged`, and belongs in `target`."""

    crossing = None  # torch orders the device's streams

    def __init__(self, channel: Channel, work: Any, staged: Tensor, target: Tensor) -> None:
        self.value, self.ended = target, False
        self.finish: Callable[[], object] = lambda: None  # the local part of the collective
        self._channel, self._work, self._staged, self._target = channel, work, staged, target

    def done(self) -> bool:
        return self.ended

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        """Wait within the group's own timeout. With NCCL only the current stream waits."""
        if not self.ended:
            start = time.perf_counter()
            with nullcontext() if trace.in_background() else trace.span("wait"):
                self.complete()
            self._channel.waited += time.perf_counter() - start

    def complete(self) -> None:
        """Wait once, without recording it as a wait of the program."""
        self._work.wait()
        if self._staged is not self._target:
            self._target.copy_(self._staged)
        self.finish()
        self.ended, self._work = True, None

    def result(self) -> Tensor:
        self.wait()
        return self.value
