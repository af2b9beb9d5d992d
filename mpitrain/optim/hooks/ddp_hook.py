"""The DDP communication hook, which passes DDP's buckets to a `Strategy`.

Gradients are copied into buckets of our own, and back at the end of backward. DDP reassigns its
buckets after the first step, also in a resumed run, and mixes large and small tensors in them; a
compressor's result must depend on neither.

Collectives are issued only from the hook, so they have the same order on all ranks, also relative
to those of DDP and SyncBatchNorm. The hook returns without waiting for its bucket. The last call
of a backward waits for all buckets and completes all futures, so that errors reach the program.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Slot, flat_view
from mpitrain.optim.consistency import Sample
from mpitrain.optim.method.strategy import Strategy
from mpitrain.utils.gpu_streams import SharedStreams
from mpitrain.utils.torch_compat import never_compile

CHECKSUM_BITS = 16


@never_compile
def communication_hook(reducer: "BucketReducer", bucket: dist.GradBucket) -> Future[Tensor]:
    reducer.streams.add(bucket.buffer().device)
    with reducer.streams:
        return reducer.reduce(bucket)


class BucketReducer:
    """Averages the gradients of `params`, except in local steps.

    `finish(buffers)` is called at the end of each backward with DDP's dense buckets, which then
    hold what the optimizer is to see.
    """

    def __init__(self, group: Any, params: Sequence[Tensor], sparse: Sequence[int]) -> None:
        self.strategy: Strategy | None = None  # without one, this is DDP's plain all-reduce
        self.finish: Callable[[list[Tensor]], None] = lambda buffers: None
        self.accumulating = False  # whether an earlier backward of this step has been reduced
        self.streams = SharedStreams()  # on which DDP calls the hook
        self._group, self._params = group, params
        self._order = sorted(set(range(len(params))) - set(sparse), reverse=True)
        self._ids = set(map(id, params))
        self._unseen, self._checked = set(self._ids), False  # for the first backward
        self._arena: Arena | None = None
        self._slots: dict[int, Slot] = {}  # by id of the parameter
        self._futures: list[tuple[Future[Tensor], Tensor]] = []
        self._copies: list[tuple[Slot, Tensor]] = []  # with the gradient in DDP's bucket
        self._sample: Sample | None = None  # whose checksum this backward sends

    def reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        strategy, buffer = self.strategy, bucket.buffer()
        if strategy is None:
            return _all_reduce(buffer, self._group)
        if not self._checked:
            self._check_parameters(bucket)
        if bucket.index() == 0:
            self._begin(strategy)
        # With `devices`, the stream that waits for the future waits for the one that completed it.
        future: Future[Tensor] = Future(devices=[*self.streams.by_device])
        if buffer.is_sparse and self._arena is not None:
            future = _all_reduce(buffer, self._group)
        else:
            self._futures.append((future, buffer))
            if self._arena is not None:
                self._launch(strategy, bucket)
        if bucket.is_last():
            self._end(strategy)
        return future

    def release(self) -> None:
        self.strategy, self.finish = None, lambda buffers: None
        self._arena, self._slots = None, {}

    def _check_parameters(self, bucket: dist.GradBucket) -> None:
        ids = set(map(id, bucket.parameters()))
        self._unseen -= ids
        if ids - self._ids or self._unseen and bucket.is_last():
            raise UsageError(
                "parameters were frozen or unfrozen between creating the DDP model and registering "
                "the method: register it right after creating the model"
            )
        self._checked = bucket.is_last()

    def _begin(self, strategy: Strategy) -> None:
        self._futures, self._copies = [], []
        local = strategy.rounds.local and not strategy.between_nodes
        if local or strategy.gradient_comm.size == 1:
            self._arena, self._slots = None, {}
            return
        if self._arena is None:
            # The flags are always sent, because the order of a sum may depend on its length.
            codecs = strategy.layout.get("codes")
            self._arena = Arena(self._params, self._order, codes=codecs, flags=2 * CHECKSUM_BITS)
            self._slots = {id(slot.param): slot for slot in self._arena.slots}
        for bucket in self._arena.buckets:
            bucket.reset()
        strategy.transport.begin(self._arena, self.accumulating)
        self._sample = None if strategy.rounds.local else strategy.drift.take()
        if self._sample is not None:
            self._arena.flags.copy_(_as_flags(self._sample.checksum))

    def _launch(self, strategy: Strategy, bucket: dist.GradBucket) -> None:
        for param, gradient in zip(bucket.parameters(), _flat_gradients(bucket), strict=True):
            slot = self._slots[id(param)]
            flat_view(slot.view).copy_(gradient)
            self._copies.append((slot, gradient))
            slot.used = param.grad is not None
            slot.bucket.missing -= 1
            if slot.bucket.missing == 0:
                for part in slot.bucket.parts:
                    part.work = strategy.transport.start(part)
                strategy.advance()

    def _end(self, strategy: Strategy) -> None:
        futures, copies, self._futures, self._copies = self._futures, self._copies, [], []
        for slot, gradient in copies:
            slot.bucket.wait()
            gradient.copy_(flat_view(slot.view))
        if self._sample is not None and self._arena is not None:
            if not (last := self._arena.buckets[-1]).slots:  # no gradient is sent dense
                strategy.transport.start(last.parts[0]).wait()
            if self._arena.flags.cpu().count_nonzero() > CHECKSUM_BITS:
                self._sample.report()
        self.finish([buffer for _, buffer in futures if not buffer.is_sparse])
        for future, buffer in futures:
            future.set_result(buffer)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a DDP model lists its hooks but does not call them, so it needs no state."""
        return type(None), ()


def _as_flags(checksum: int) -> Tensor:
    """Return bits and their complements. In any dtype, the mean of unequal ones has fewer zeros."""
    bits = [checksum >> i & 1 for i in range(CHECKSUM_BITS)]
    return torch.tensor([*bits, *(bool(checksum) - bit for bit in bits)], device="cpu")


def _flat_gradients(bucket: dist.GradBucket) -> Sequence[Tensor]:
    """Return a flat view of each gradient, whose elements are in the parameter's memory order."""
    params = bucket.parameters()
    if params[0].is_complex():  # the buffer is real, and gradients() returns only half of it
        return bucket.buffer().view(params[0].dtype).split([param.numel() for param in params])
    return [gradient.view(-1) for gradient in bucket.gradients()]


def _all_reduce(buffer: Tensor, group: Any) -> Future[Tensor]:
    work = dist.all_reduce(buffer.div_(dist.get_world_size(group)), group=group, async_op=True)
    future: Future[Tensor] = work.get_future().then(lambda done: done.value()[0])
    return future
