"""Overlaps the all-reduce of an optimizer's dense gradients with backward.

A hook launches a bucket when each of its gradients has been accumulated as often as in the last
step. The bucket is a copy: p.grad stays local until `synchronize`, and the program may still change
it. `synchronize` therefore compares p.grad with what was sent, and reduces a bucket again if it
differs on any rank. The result never depends on when a bucket was launched.
"""

import threading
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from mpitrain.backend.work import translate_errors
from mpitrain.gradients.arena import BUCKET_BYTES
from mpitrain.horovod import mpi_ops
from mpitrain.horovod.buckets import OUTDATED, VALID, BucketQueue, Launched, queues_of
from mpitrain.horovod.negotiation import Handle, OpRequest, scale
from mpitrain.horovod.process_sets import ProcessSet
from mpitrain.utils.gpu_streams import SharedStreams
from mpitrain.utils.torch_compat import never_compile

BUCKETS = 16  # at least, for a large model: the last one is not overlapped
MIN_BUCKET_BYTES = 256 << 10
MAX_PAUSE = 255  # steps without overlap after the program has changed gradients that were sent
Tensors = Sequence[torch.Tensor]


def split_buckets(tensors: Tensors, limit: int) -> Iterator[list[torch.Tensor]]:
    """Yield consecutive tensors of one dtype and device: at most `limit` bytes, or a single one."""
    bucket: list[torch.Tensor] = []
    nbytes = 0
    for x in tensors:
        other_kind = bucket and (x.dtype, x.device) != (bucket[0].dtype, bucket[0].device)
        if other_kind or (bucket and nbytes + x.nbytes > limit):
            yield bucket
            bucket, nbytes = [], 0
        bucket.append(x)
        nbytes += x.nbytes
    if bucket:
        yield bucket


class Overlap:
    """The hooks and buckets of one optimizer. `compression` must be elementwise and stateless."""

    def __init__(self, compression: Any, op: str, predivide: float, members: ProcessSet) -> None:
        self._compression, self._predivide, self._members = compression, predivide, members
        self._op = "mean" if op == mpi_ops.Average else "sum"
        self._comm: Any = None
        self._queue: BucketQueue | None = None
        self._formats: dict[int, object] = {}  # by id, of the gradients in the buckets
        self._buckets: list[list[Any]] = []
        self._hooked: dict[int, torch.Tensor] = {}
        self._counts: Counter[int] = Counter()  # hook calls in this step, ordered by the last call
        self._expected: Counter[int] = Counter()  # those of the last step
        self._checked = 0  # parameters of the next bucket that are known to be ready
        self._pause = self._paused = 0  # the length of the last pause, and what is left of it
        self.passes: float = 1  # backward_passes_per_step
        self._lock = threading.Lock()  # autograd has a thread for each device
        self._streams = SharedStreams()
        self._hooks = ExitStack()
        weakref.finalize(self, self._hooks.close).atexit = False

    def attach(self, params: Tensors) -> None:
        """Hook the parameters that have no hook yet. Local."""
        method = weakref.WeakMethod(self._on_gradient)

        @never_compile
        def hook(param: torch.Tensor) -> None:
            if (on_gradient := method()) is not None:
                on_gradient(param)

        for p in params:
            if id(p) not in self._hooked and not is_lazy(p) and p.is_leaf:
                self._hooked[id(p)] = p
                self._hooks.callback(p.register_post_accumulate_grad_hook(hook).remove)

    def _on_gradient(self, param: torch.Tensor) -> None:
        with self._lock:
            if not param.is_cpu:
                self._streams.add(param.device)
            self._counts[id(param)] = self._counts.pop(id(param), 0) + 1
            queue = self._queue
            while queue and not self._paused and queue.is_open():
                if not self._is_ready(self._buckets[len(queue.launched)]):
                    break
                with self._streams:
                    self._launch(queue, early=True)

    def _is_ready(self, bucket: Tensors) -> bool:
        while self._checked < len(bucket):
            key = id(bucket[self._checked])
            if self._counts[key] < max(self.passes, self._expected[key]):
                return False
            self._checked += 1
        self._checked = 0
        return all(p.grad is not None and _format(p.grad) == self._formats[id(p)] for p in bucket)

    @torch.no_grad()
    @translate_errors()
    def _launch(self, queue: BucketQueue, early: bool) -> None:
        local = torch.cat([p.grad.reshape(-1) for p in self._buckets[len(queue.launched)]])
        flat = self._compression.compress(local)[0]
        if early and flat is local:
            flat = local.clone()
        scale([flat], 1 / self._predivide)
        queue.launch(flat, local if early else None)

    @translate_errors()
    def reduce(self, params: list[Any]) -> list[Any]:
        """Reduce the dense gradients of `params`; return the parameters left to the caller.

        Those are all of them until a step in which every rank has run a backward.
        """
        self.attach(params)
        if self._comm is not self._members.comm:  # the first step, or `init` was called again
            self._comm, self._queue, self._formats = self._members.comm, None, {}
        formats = {id(p): _format(p.grad) for p in params}
        if formats != self._formats:
            if self._queue is not None:
                self._adapt(wasted=bool(self._queue.launched))
                self._finish(self._queue, self._queue.no_status(), "other parameters")
            if params and self._assign_buckets(params):
                self._formats = formats
        self._expected, self._counts = self._counts or self._expected, Counter()
        self._checked = 0
        if self._queue is None or formats != self._formats:
            return params
        with self._streams:
            return self._reduce_buckets(self._queue)

    def _reduce_buckets(self, queue: BucketQueue) -> list[Any]:
        early = len(queue.launched)
        while len(queue.launched) < len(self._buckets):
            self._launch(queue, early=False)
        statuses = list(map(_status, self._buckets, queue.launched))
        if early or self._paused:
            self._adapt(wasted=OUTDATED in statuses)
        results = self._finish(queue, torch.tensor(statuses, device="cpu"), "same parameters")
        outdated = []
        for bucket, result in zip(self._buckets, results, strict=True):
            if result is None:
                outdated += bucket
                continue
            result.work.wait()
            scale([result.flat], self._predivide)
            for p, chunk in zip(bucket, _chunks(result.flat, bucket), strict=True):
                p.grad.copy_(chunk)
        return outdated

    def _adapt(self, wasted: bool) -> None:
        """Pause the overlap for twice as long after each attempt that was sent in vain."""
        if wasted:
            self._paused = self._pause = min(2 * self._pause + 1, MAX_PAUSE)
        elif self._paused:
            self._paused -= 1
        else:
            self._pause = 0

    def _finish(self, queue: BucketQueue, statuses: torch.Tensor, case: str) -> Any:
        index, negotiator = queues_of(self._comm).index(queue), self._members.negotiator
        request = OpRequest("finish_step", statuses.dtype, (tuple(statuses.shape),), (index, case))
        return negotiator.wait(negotiator.enqueue("optimizer step", Handle(request, [statuses])))

    def _assign_buckets(self, params: list[Any]) -> bool:
        """Agree on buckets in the order of this step's backward; return whether that worked.

        It does not if a rank has joined, which contributes zeros, or if the models differ.
        """
        queues = queues_of(self._comm)
        digest = zlib.crc32(repr([(p.shape, p.dtype, p.device.type) for p in params]).encode())
        positions = {key: position for position, key in enumerate(self._counts)}
        votes = [bool(positions), digest, -digest, *(queue.owner() is None for queue in queues)]
        votes += [-positions.get(id(p), len(self._hooked)) for p in params]
        agreed = torch.tensor(votes, device="cpu")
        mpi_ops.allreduce_(agreed, None, "gradient order", mpi_ops.Min, process_set=self._members)
        everyone, lowest, highest, *rest = agreed.tolist()
        if not everyone or lowest != -highest:
            return False
        unowned, earliness = rest[: len(queues)], rest[len(queues) :]
        queue = self._queue = self._queue or self._acquire_queue(queues, unowned)
        order = sorted(range(len(params)), key=lambda i: (earliness[i], i), reverse=True)
        limit = min(max(sum(p.nbytes for p in params) // BUCKETS, MIN_BUCKET_BYTES), BUCKET_BYTES)
        self._buckets = []
        queue.formats = []
        ordered = (params[i] for i in order)
        for grads in split_buckets([params[i].grad for i in order], limit):
            self._buckets.append([next(ordered) for _ in grads])
            dtype = self._compression.compress(grads[0].new_empty(0))[0].dtype
            queue.formats.append((sum(x.numel() for x in grads), dtype, grads[0].device))
        return True

    def _acquire_queue(self, queues: list[BucketQueue], unowned: list[int]) -> BucketQueue:
        """Take the queue of an optimizer that all ranks have deleted, or a new one. Collective."""
        if any(unowned):
            queue = queues[unowned.index(1)]
            queue.finish(self._comm, queue.no_status())
        else:
            queues.append(queue := BucketQueue(self._comm))
        queue.owner, queue.op = weakref.ref(self), self._op
        return queue


def _format(x: torch.Tensor) -> object:
    return x.shape, x.dtype, x.device, x.layout


def _chunks(flat: torch.Tensor, bucket: Tensors) -> Iterator[torch.Tensor]:
    return map(torch.Tensor.view_as, flat.split([p.numel() for p in bucket]), bucket)


def _status(bucket: list[Any], launched: Launched) -> int:
    """Compare the values: `p.grad.data.mul_` and GradScaler leave no other trace of a change."""
    if launched.snapshot is None:
        return VALID
    same = map(torch.equal, (p.grad for p in bucket), _chunks(launched.snapshot, bucket))
    return VALID if all(same) else OUTDATED
