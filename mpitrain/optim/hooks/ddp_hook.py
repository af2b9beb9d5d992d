"""The DDP communication hook, which passes DDP's buckets to a `Method`.

Gradients are copied into buckets of our own, and back when these are averaged. DDP reassigns its
buckets after the first step, also in a resumed run, and mixes large and small tensors in them.
Neither a compressor's result nor the order of a sum may depend on that.

Without a compressor, a bucket has memory only while it is in flight, and at most two are. With one,
all may be in flight, so that their phases overlap, and they keep their memory. A sum over the two
ranks of a node has only one order, so it takes place in DDP's buckets.

Collectives are issued only from the hook, so they have the same order on all ranks, also relative
to those of DDP and SyncBatchNorm. The hook returns without waiting for its bucket. The last call
of a backward waits for all buckets and completes all futures, so that errors reach the program.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import pairwise
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Bucket, Slot
from mpitrain.optim.consistency import Sample
from mpitrain.optim.method.method import Method
from mpitrain.utils.gpu_streams import HostCopy, SharedStreams
from mpitrain.utils.protocols import Work
from mpitrain.utils.torch_compat import never_compile

CHECKSUM_BITS = 16
DENSE_IN_FLIGHT = 2  # buckets: one is sent while the next is filled


@never_compile
def communication_hook(reducer: BucketReducer, bucket: dist.GradBucket) -> Future[Tensor]:
    reducer.streams.add(bucket.buffer().device)
    with reducer.streams:
        return reducer.reduce(bucket)


class Memory(NamedTuple):
    """The memory of one of our buckets."""

    allocation: Tensor
    values: Tensor  # its beginning, or all of it
    gradients: list[Tensor]  # a flat view for each slot


class InFlight(NamedTuple):
    work: Work
    memory: Memory
    targets: list[Tensor]  # the gradients in DDP's buckets


class _Reduction(Enum):
    """Where a backward averages its dense gradients."""

    NOWHERE = auto()
    IN_DDP_BUCKETS = auto()
    IN_OWN_BUCKETS = auto()


def _choose_reduction(method: Method) -> _Reduction:
    """Local steps average no gradients, or with between="nodes" those of a node's ranks."""
    size = method.communication.gradient_comm.size
    if size == 1:
        return _Reduction.NOWHERE
    if not method.rounds.local:
        return _Reduction.IN_OWN_BUCKETS
    if not method.communication.between_nodes:
        return _Reduction.NOWHERE
    if size == 2:  # their sum has only one order
        return _Reduction.IN_DDP_BUCKETS
    return _Reduction.IN_OWN_BUCKETS


class BucketReducer:
    """Averages the gradients of `params`, except in local steps.

    `finish(buffers)` is called at the end of each backward with DDP's dense buckets, which then
    hold what the optimizer is to see.
    """

    def __init__(self, group: Any, params: Sequence[Tensor], sparse: Sequence[int]) -> None:
        self.method: Method | None = None  # without one, this is DDP's plain all-reduce
        self.finish: Callable[[list[Tensor]], None] = lambda buffers: None
        self.accumulating = False  # whether an earlier backward of this step has been reduced
        self.streams = SharedStreams()  # on which DDP calls the hook
        self._group = group
        self._params = params

        # The first backward checks that DDP reduces exactly these parameters.
        self._ids = set(map(id, params))
        self._unseen = set(self._ids)
        self._checked = False

        # Our own buckets, which exist only while backward passes use them.
        self._order = sorted(set(range(len(params))) - set(sparse), reverse=True)
        self._arena: Arena | None = None
        self._slots: dict[int, Slot] = {}  # by id of the parameter
        self._lengths: dict[Bucket, list[int]] = {}  # see `_lengths_of`
        self._kept: dict[Bucket, Memory] = {}  # empty without a compressor

        # The current backward.
        self._reduction = _Reduction.NOWHERE
        self._futures: list[tuple[Future[Tensor], Tensor]] = []
        self._ready: dict[Slot, Tensor] = {}  # in DDP's buckets, until our bucket is full
        self._in_flight: deque[InFlight] = deque()

        # The comparison of the replicas' weights.
        self._sample: Sample | None = None  # whose checksum this backward sends
        self._flags: Tensor | None = None  # which carry it
        self._unread: tuple[Sample, HostCopy] | None = None  # with the mean of its flags

    def reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        """Start to average one of DDP's buckets. After the last one, wait for all of them."""
        method = self.method
        if method is None:
            return _all_reduce(bucket.buffer(), self._group)
        if not self._checked:
            self._check_parameters(bucket)
        if bucket.index() == 0:
            self._begin(method)
        future = self._start_average(method, bucket)
        if bucket.is_last():
            self._end(method)
        return future

    def release(self) -> None:
        self.method = None
        self.finish = lambda buffers: None
        self._drop_buckets()

    def _drop_buckets(self) -> None:
        self._arena = None
        self._slots = {}
        self._lengths = {}
        self._kept = {}

    def _check_parameters(self, bucket: dist.GradBucket) -> None:
        ids = set(map(id, bucket.parameters()))
        self._unseen -= ids
        has_unknown = not ids <= self._ids
        has_missed = bucket.is_last() and bool(self._unseen)
        if has_unknown or has_missed:
            raise UsageError(
                "parameters were frozen or unfrozen between creating the DDP model and registering "
                "the method: register it right after creating the model"
            )
        self._checked = bucket.is_last()

    def _assign_buckets(self, codecs: Any) -> Arena:
        # The flags are always sent, because the order of a sum may depend on its length.
        flags = 2 * CHECKSUM_BITS
        arena = Arena(self._params, self._order, codes=codecs, flags=flags, layout_only=not codecs)
        self._slots = {id(slot.param): slot for slot in arena.slots}
        self._lengths = {bucket: _lengths_of(bucket) for bucket in arena.buckets if bucket.slots}
        for bucket in arena.buckets if codecs else ():
            views = bucket.span.split_with_sizes(self._lengths[bucket]) if bucket.slots else ()
            self._kept[bucket] = Memory(bucket.span, bucket.span, list(views[::2]))
        return arena

    def _begin(self, method: Method) -> None:
        self._futures = []
        self._ready = {}
        self._in_flight = deque()
        self._sample = None
        self._reduction = _choose_reduction(method)
        if self._reduction is not _Reduction.IN_OWN_BUCKETS:
            self._drop_buckets()
            return
        if self._arena is None:
            self._arena = self._assign_buckets(method.communication.gradient_codecs or None)
        for bucket in self._arena.buckets:
            bucket.missing = len(bucket.slots)
        method.communication.transport.begin(self._arena, self.accumulating)
        if not method.rounds.local:
            self._sample = method.drift.take()

    def _start_average(self, method: Method, bucket: dist.GradBucket) -> Future[Tensor]:
        """Return the future for DDP. `_end` completes it, except that of a sparse all-reduce."""
        buffer = bucket.buffer()
        if buffer.is_sparse and self._reduction is _Reduction.IN_OWN_BUCKETS:
            return _all_reduce(buffer, self._group)
        # With `devices`, the stream that waits for the future waits for the one that completed it.
        future: Future[Tensor] = Future(devices=[*self.streams.by_device])
        self._futures.append((future, buffer))
        if self._reduction is _Reduction.IN_OWN_BUCKETS:
            self._add(method, bucket)
        elif self._reduction is _Reduction.IN_DDP_BUCKETS:
            work = method.communication.channel.all_reduce(
                buffer, "mean", what=f"bucket {bucket.index()}"
            )
            memory = Memory(allocation=buffer, values=buffer, gradients=[])
            self._in_flight.append(InFlight(work, memory, targets=[]))
        return future

    def _add(self, method: Method, ddp_bucket: dist.GradBucket) -> None:
        """Note the gradients of one of DDP's buckets, and launch those of ours that they fill."""
        params = ddp_bucket.parameters()
        for param, gradient in zip(params, _split(ddp_bucket.buffer(), params), strict=True):
            slot = self._slots[id(param)]
            self._ready[slot] = gradient
            slot.used = param.grad is not None
            slot.bucket.missing -= 1
            if slot.bucket.missing == 0:
                self._launch(method, slot.bucket)
                method.communication.advance()

    def _launch(self, method: Method, bucket: Bucket) -> None:
        (part,) = bucket.parts
        memory = self._kept[bucket] if self._kept else self._allocate(bucket)
        gradients = [self._ready.pop(slot) for slot in bucket.slots]
        if gradients:
            torch._foreach_copy_(memory.gradients, gradients)
        if self._sample is not None and (part.flag_bytes or not gradients):
            self._flags = memory.values[-2 * CHECKSUM_BITS :]
            self._flags.copy_(_as_flags(self._sample.checksum), non_blocking=True)
        if self._kept:
            work = part.work = method.communication.transport.start(part)
        else:
            work = method.communication.transport.start_on(part, memory.values)
        self._in_flight.append(InFlight(work, memory, gradients))

    def _allocate(self, bucket: Bucket) -> Memory:
        """Make room for a dense bucket, if possible in the memory of the oldest one in flight.

        A GPU's allocator would not reuse that memory while the host is ahead of the collectives.
        """
        count = bucket.span.numel()
        dtype, device, _ = bucket.kind
        allocation = None
        if len(self._in_flight) == DENSE_IN_FLIGHT:
            allocation = self._complete_oldest().allocation
            if (allocation.dtype, allocation.device) != (dtype, device) or len(allocation) < count:
                allocation = None
        if allocation is None:
            allocation = torch.empty(count, dtype=dtype, device=device)
        values = allocation[:count]
        views = values.split_with_sizes(self._lengths[bucket])
        if padding := [view for view in views[1::2] if view.numel()]:
            torch._foreach_zero_(padding)
        return Memory(allocation, values, list(views[::2]))

    def _complete_oldest(self) -> Memory:
        work, memory, targets = self._in_flight.popleft()
        work.wait()
        if targets:
            torch._foreach_copy_(targets, memory.gradients)
        return memory

    def _end(self, method: Method) -> None:
        futures, self._futures = self._futures, []
        while self._in_flight:
            self._complete_oldest()
        self._compare_checksums(method)
        self.finish([buffer for _, buffer in futures if not buffer.is_sparse])
        for future, buffer in futures:
            future.set_result(buffer)

    def _compare_checksums(self, method: Method) -> None:
        """Report if the flags differed. Those on a GPU are read in the next backward."""
        self._read_flags()
        if self._sample is None or self._arena is None:
            return
        if not (last := self._arena.buckets[-1]).slots:  # no gradient is sent dense
            self._launch(method, last)
            self._complete_oldest()
        flags, self._flags = self._flags, None
        assert flags is not None
        self._unread = self._sample, HostCopy(flags)
        if flags.device.type == "cpu":
            self._read_flags()

    def _read_flags(self) -> None:
        if self._unread is not None:
            (sample, flags), self._unread = self._unread, None
            if flags.result().count_nonzero() > CHECKSUM_BITS:
                sample.report()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a DDP model lists its hooks but does not call them, so it needs no state."""
        return type(None), ()


def _as_flags(checksum: int) -> Tensor:
    """Return bits and their complements. In any dtype, the mean of unequal ones has fewer zeros."""
    bits = [checksum >> i & 1 for i in range(CHECKSUM_BITS)]
    return torch.tensor([*bits, *(bool(checksum) - bit for bit in bits)], device="cpu")


def _lengths_of(bucket: Bucket) -> list[int]:
    """Return the elements of each gradient, each followed by those of the padding behind it."""
    starts = [slot.view.storage_offset() for slot in bucket.slots]
    end = bucket.span.storage_offset() + bucket.span.numel()
    lengths = []
    for slot, (start, next_start) in zip(bucket.slots, pairwise([*starts, end]), strict=True):
        lengths += [slot.view.numel(), next_start - start - slot.view.numel()]
    return lengths


def _split(buffer: Tensor, params: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return a flat view of each gradient in DDP's bucket, in the parameter's memory order."""
    if params[0].is_complex():  # the buffer is real
        buffer = buffer.view(params[0].dtype)
    return buffer.split_with_sizes([param.numel() for param in params])


def _all_reduce(buffer: Tensor, group: Any) -> Future[Tensor]:
    work = dist.all_reduce(buffer.div_(dist.get_world_size(group)), group=group, async_op=True)
    future: Future[Tensor] = work.get_future().then(lambda done: done.value()[0])
    return future
