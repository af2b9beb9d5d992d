"""Adapts a torch.distributed process group (gloo, NCCL) to the `Comm` interface, without MPI.

A process group matches collectives by the order in which they are issued, so all channels share
one queue. `Work.done` is true only after `Work.wait`: a caller that polls then makes the same
decisions, and issues the same collectives, on all ranks whatever the timing.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import time
import weakref
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain import config, trace
from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm import world
from mpitrain.errors import UsageError
from mpitrain.executors.engine.control import Control
from mpitrain.runtime import launch
from mpitrain.utils import torch_compat
from mpitrain.utils.protocols import Bounds
from mpitrain.utils.user_code import warn

T = TypeVar("T")
Sizes = list[int] | None  # bytes for each rank; None if they are equal
OPS = {"sum": "SUM", "mean": "SUM", "max": "MAX", "min": "MIN"}
MAX_PADDING = 1.5  # padded length / length; beyond it each chunk is a collective of its own
GLOO_CONNECT_SECONDS = 60.0
_adapters: weakref.WeakKeyDictionary[Any, ProcessGroupComm] = weakref.WeakKeyDictionary()


def comm_of(group: Any = None) -> Any:
    """Return the `Comm` of a torch process group, by default of the default group.

    It is the Communicator if the group is that of all ranks on mpitrain's backend. The first call
    for any other group is collective.
    """
    if not (dist.is_available() and dist.is_initialized()):
        raise UsageError("there is no process group: call torch.distributed.init_process_group()")
    group = dist.group.WORLD if group is None else group
    if not isinstance(group, dist.ProcessGroup):
        raise UsageError(f"group={group!r}: give a process group that contains this rank")
    rank_set = getattr(group, "rank_set", None)
    if rank_set is not None and world.is_initialized() and rank_set.comm is world.current():
        return rank_set.comm
    if group not in _adapters:
        _adapters[group] = ProcessGroupComm(group)
    return _adapters[group]


class ProcessGroupComm:
    """The ranks of `group`; see `utils.protocols.Comm`. The constructor is collective."""

    single_queue = True  # all channels share one order, and make progress only in waits

    def __init__(self, group: Any, try_gloo: bool = True) -> None:
        self._group = weakref.ref(group)  # destroy_process_group() must be able to free it
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self.timeout = config.environment().timeout
        # Containers on different nodes may have the same host name.
        hosts = self.all_gather_object((socket.gethostname(), launch.torchrun_node()))
        numbers = {host: number for number, host in enumerate(dict.fromkeys(hosts))}
        self.nodes = tuple(numbers[host] for host in hosts)
        self.node, self.node_count = self.nodes[self.rank], len(numbers)
        self.local_size = self.nodes.count(self.node)
        self.local_rank = self.nodes[: self.rank].count(self.node)
        backends = dist.get_backend_config(group)  # such as "cpu:gloo,cuda:nccl"
        self._gloo: Any = None
        if backends == "cuda:nccl" and self.size > 1 and try_gloo:
            self._connect_gloo()
        host = "cpu" if self._gloo or "cpu:" in backends else backends.partition(":")[0]
        self._channel = Channel(self.rank, self.size, self._group_of, host, "nccl" in backends)
        self.device_backend = "nccl" if "nccl" in backends else backends
        # torch's MPI backend creates a group only if all ranks of the job ask for it.
        self.can_split = "cpu:mpi" not in backends.split(",") or self.size == dist.get_world_size()
        place = self.rank, self.size
        self.control = Control(self._channel, [], config.environment().run_dir, place)

    def _connect_gloo(self) -> None:
        """Open a group for flags. Over NCCL they would drain the GPU and queue behind buckets."""
        gloo, problem = None, ""
        try:
            gloo = torch_compat.gloo_group(self.group, GLOO_CONNECT_SECONDS)
        except (RuntimeError, AttributeError) as error:  # no route, or a torch without gloo
            problem = f"rank {self.rank}: {error}"
        problem = next(filter(None, self.all_gather_object(problem)), "")
        if not problem:
            self._gloo = gloo
            weakref.finalize(self.group, setattr, self, "_gloo", None)  # also at exit
        elif self.rank == 0:
            warn(
                f"gloo cannot connect ({problem}), so flags go over NCCL and each should_stop() "
                "waits for the GPU; set GLOO_SOCKET_IFNAME to the cluster's network interface"
            )

    def _group_of(self, x: Tensor) -> Any:
        return self._gloo if x.is_cpu and self._gloo is not None else self.group

    @property
    def group(self) -> Any:
        if (group := self._group()) is None:
            raise UsageError("the process group has been destroyed")
        return group

    @property
    def reproducible(self) -> bool:
        return world.is_initialized() and bool(world.current().reproducible)

    def all_reduce(self, x: T, op: str = "sum") -> T:
        self._channel.all_reduce(x, op).wait(block=True)
        return x

    def broadcast(self, x: Tensor, root: int = 0) -> Tensor:
        self._channel.broadcast(x, root).wait(block=True)
        return x

    def all_gather(self, x: Tensor) -> Tensor:
        rows = x.new_empty(self.size, *x.shape)
        rows[self.rank] = x
        self._channel.all_gather(rows.view(-1)).wait(block=True)
        return rows

    def all_gather_object(self, o: T) -> list[T]:
        objects: list[Any] = [None] * self.size
        dist.all_gather_object(objects, o, self.group)
        return objects

    def broadcast_object(self, o: T, root: int = 0) -> T:
        objects = [o]
        dist.broadcast_object_list(objects, group=self.group, group_src=root)
        return objects[0]

    def barrier(self) -> None:
        self.all_reduce(torch.zeros(1, device="cpu"))

    def split(self, color: int | None, key: int = 0) -> Any:
        """Return the ranks with the same `color`, in their order here.

        Collective in this group only. The ranks without a color get a group too, because torch
        derives some names from the number of groups. The default group's end destroys them all.
        """
        if not self.can_split:
            raise UsageError("between='nodes' cannot split a subgroup of 'mpi': use 'mpitrain'")
        colors, tokens = zip(*self.all_gather_object((color, secrets.token_hex(8))), strict=True)
        ranks = dist.get_process_group_ranks(self.group)
        members = [rank for rank, other in zip(ranks, colors, strict=True) if other == color]
        group = torch_compat.subgroup(self.group, members, f"mpitrain-{tokens[0]}-{color}")
        return None if color is None else ProcessGroupComm(group, try_gloo=self._gloo is not None)

    def lane(self, name: str, bulk: bool = False) -> Channel:
        return self._channel

    def retire(self, lane: object, finish: Callable[[], None]) -> None:
        finish()

    def announce(self, what: str) -> contextlib.nullcontext[None]:
        """Do nothing: the group's own timeout applies."""
        return contextlib.nullcontext()

    def note_step(self, step: int, saved: bool = False) -> None:
        """Do nothing: there is no status page."""


class Channel:
    """The collectives of `utils.protocols.Channel`.

    group_of(x) returns the process group for a tensor. CPU tensors are sent from the device `host`.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        group_of: Callable[[Tensor], Any],
        host: str = "cpu",
        nccl: bool = False,
    ) -> None:
        self.lane = self.direct = self
        self.waited, self._nccl = 0.0, nccl
        self._rank, self._size, self._group_of, self._host = rank, size, group_of, host

    def enqueue(self, function: Callable[[], None], tensors: Sequence[Tensor], what: str) -> Work:
        """See `utils.protocols.NcclChannel`. It calls `function` at once."""
        stream = _side_stream(tensors[0].device)
        stream.wait_stream(torch.cuda.current_stream(stream.device))
        for tensor in tensors:
            tensor.record_stream(stream)
        with torch.cuda.stream(stream):
            function()
        event = stream.record_event()
        done = SimpleNamespace(wait=lambda: event.wait(torch.cuda.current_stream(stream.device)))
        return Work(self, done, tensors[0], tensors[0])

    def bind(self, collective: str, flat: Tensor, *args: Any, **options: Any) -> SimpleNamespace:
        return SimpleNamespace(start=partial(getattr(self, collective), flat, *args, **options))

    def all_reduce(self, flat: Any, op: str = "mean", *_: Any, **__: Any) -> Work:
        x = self._stage(flat := torch.as_tensor(flat, device=getattr(flat, "device", "cpu")))
        if op == "mean":
            x.div_(self._size)  # before the sum, as DDP does: 16-bit sums could overflow
        work = dist.all_reduce(x, getattr(dist.ReduceOp, OPS[op]), self._group_of(x), async_op=True)
        return Work(self, work, x, flat)

    def broadcast(self, flat: Tensor, root: int = 0, *_: Any, **__: Any) -> Work:
        x = self._stage(flat)
        work = dist.broadcast(_bytes(x), None, self._group_of(x), async_op=True, group_src=root)
        return Work(self, work, x, flat)

    def reduce_scatter(
        self, flat: Tensor, op: str = "mean", what: str | None = None, bounds: Bounds = None
    ) -> Work:
        """It is an all-to-all and a local sum, because gloo's own is an all-reduce."""
        (own, sizes), size = self._chunks(flat, bounds), self._size
        if bounds and _is_unbalanced(sizes):
            work = self._for_each_chunk(dist.reduce, "group_dst", flat, bounds)
            work.finish = lambda: own.div_({"sum": 1, "mean": size}[op])
            return work
        rows = flat.new_empty(size, own.numel())
        work = self.all_to_all_into(rows, flat, [own.nbytes] * size, sizes)
        work.finish = lambda: {"sum": torch.sum, "mean": torch.mean}[op](rows, 0, out=own)
        work.value = flat
        return work

    def _for_each_chunk(self, call: Any, root: str, flat: Tensor, bounds: Sequence[int]) -> Work:
        """Start `call` in place on each chunk, with the chunk's rank as the argument `root`."""
        x = self._stage(flat)
        works = [
            call(x[lo:hi], group=self._group_of(x), async_op=True, **{root: rank})
            for rank, (lo, hi) in enumerate(pairwise(bounds))
            if lo < hi
        ]
        return Work(self, SimpleNamespace(wait=lambda: [work.wait() for work in works]), x, flat)

    def _chunks(self, flat: Tensor, bounds: Bounds) -> tuple[Tensor, list[int]]:
        """Return this rank's chunk, and the bytes of each rank's."""
        bounds, rank = bounds or chunk_bounds(flat.numel(), self._size), self._rank
        sizes = [(hi - lo) * flat.element_size() for lo, hi in pairwise(bounds)]
        return flat[bounds[rank] : bounds[rank + 1]], sizes

    def all_gather(self, flat: Tensor, what: str | None = None, bounds: Bounds = None) -> Work:
        if bounds is None and flat.numel() % self._size == 0:
            return self._all_gather_even(flat)
        (own, sizes), size = self._chunks(flat, bounds), self._size
        if len(set(sizes)) == 1:
            return self._all_gather_even(flat)
        if bounds and _is_unbalanced(sizes):
            return self._for_each_chunk(dist.broadcast, "group_src", flat, bounds)
        if flat.is_cpu or not self._nccl:  # only NCCL gathers chunks of several lengths
            return self.all_to_all_into(flat, own.repeat(size), sizes, [own.nbytes] * size)
        chunks = list(_bytes(flat).split(sizes))
        work = dist.all_gather(chunks, chunks[self._rank], self._group_of(flat), async_op=True)
        return Work(self, work, flat, flat)

    def _all_gather_even(self, flat: Tensor) -> Work:
        x = self._stage(flat)
        own = _bytes(x).view(self._size, -1)[self._rank]
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        work = gather(_bytes(x), own, self._group_of(x), async_op=True)
        return Work(self, work, x, flat)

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
        x, sent = self._stage(out), _bytes(self._stage(flat))
        group = self._group_of(x)
        work = dist.all_to_all_single(_bytes(x), sent, out_sizes, sizes, group, async_op=True)
        return Work(self, work, x, out)

    def _stage(self, x: Tensor) -> Tensor:
        """Return `x`, or a copy on the current GPU if the backend (NCCL) takes no CPU tensors."""
        return x.to(self._host) if x.is_cpu else x


def _is_unbalanced(sizes: list[int]) -> bool:
    """Return whether a row of the longest chunk for each rank would take too much memory."""
    return max(sizes) * len(sizes) > MAX_PADDING * sum(sizes)


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """Return one stream for all channels, because the allocator keeps memory for each stream."""
    return torch.cuda.Stream(device, priority=-1)  # the link waits for these short kernels


def _bytes(x: Tensor) -> Tensor:
    """View `x` as bytes, because backends differ in the dtypes that they accept."""
    flat = x.as_strided((1,), (1,)) if x.numel() == 1 else x.view(-1)  # it may have any stride
    return flat.view(torch.uint8)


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
            with trace.span("wait"):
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
