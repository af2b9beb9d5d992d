"""The channels on which optimizers all-reduce their buckets without negotiating first.

A rank launches the buckets of a step in one fixed order, without knowing whether the others will:
they may have joined, or may never run this backward. After `BucketQueue.finish`, all ranks have
launched equally many.
"""

import math
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy
import torch

from mpitrain.runtime.exit_hooks import on_shutdown

ABSENT, VALID, OUTDATED = 0, 1, 2  # the status of a bucket; the maximum over the ranks counts


class Launched(NamedTuple):
    """The all-reduce of one bucket."""

    work: Any
    flat: torch.Tensor  # the operand, and then the result
    snapshot: torch.Tensor | None  # the local gradients, if the program can still change them


class BucketQueue:
    """The channel of one optimizer. It outlives the optimizer, for a rank may join without one."""

    def __init__(self, comm: Any) -> None:
        self.channel = comm.lane("horovod buckets")
        comm.control.apart(self.channel.lane)
        self._engine = comm.engine
        self.owner: Callable[[], object] = lambda: None  # a weak reference
        self.op = "mean"
        self.formats: list[tuple[int, torch.dtype, torch.device]] = []  # of each bucket, as sent
        self.launched: list[Launched] = []
        self.was_wasted = False  # some bucket of this step was sent in vain

    def is_next(self, number: int) -> bool:
        """Return whether the bucket of this number can be launched now."""
        return number == len(self.launched) < len(self.formats) and self._engine.broken is None

    def launch(self, flat: torch.Tensor, snapshot: torch.Tensor | None = None) -> None:
        work = self.channel.all_reduce(flat, self.op, what=f"bucket {len(self.launched)}")
        work.awaited_until = math.inf  # the timeout starts when this rank waits for it
        self.launched.append(Launched(work, flat, snapshot))

    def finish(
        self, comm: Any, statuses: Sequence[int], launch: Callable[[int], None]
    ) -> dict[int, Launched]:
        """Return by number the buckets in flight that are valid on all ranks. Collective.

        Args:
            statuses: Of the buckets that this rank has launched.
            launch: Launches the bucket of a number, if only other ranks have.
        """
        agreed = numpy.full(len(self.formats), ABSENT, numpy.int8)
        agreed[: len(statuses)] = statuses
        statuses = [status for status in comm.all_reduce(agreed, "max").tolist() if status]
        for number in range(len(self.launched), len(statuses)):
            launch(number)
        launched, self.launched = self.launched, []
        for bucket, status in zip(launched, statuses, strict=True):
            if status == OUTDATED:  # nobody else will wait for it
                bucket.work.wait()
                self.was_wasted = True
        return {n: bucket for n, bucket in enumerate(launched) if statuses[n] == VALID}

    def discard(self, comm: Any) -> None:
        """Complete the buckets in flight, with zeros where this rank lags behind. Collective."""

        def launch_zeros(number: int) -> None:
            count, dtype, device = self.formats[number]
            self.launch(torch.zeros(count, dtype=dtype, device=device))

        if self.formats:
            self.finish(comm, [OUTDATED] * len(self.launched), launch_zeros)


class Queues:
    """The queues of one communicator, in the same order on all of its ranks."""

    def __init__(self, comm: Any) -> None:
        self._comm = comm
        self.all: list[BucketQueue] = []
        on_shutdown(weakref.WeakMethod(self._drain))

    def _drain(self) -> None:
        """Complete what a backward after the last step has launched, perhaps on some ranks only."""
        comm = self._comm
        del _queues[comm]
        if any(queue.formats for queue in self.all):
            if comm.engine.witness is not None:
                comm.engine.witness.be_patient()  # as in `shutdown`: rank 0 may have work left
            comm.caller.meet(comm.setup_lane, "the end of the program")
        for queue in self.all:
            queue.discard(comm)
            queue.formats = []  # nothing is launched any more


_queues: dict[Any, Queues] = {}


def queues_of(comm: Any) -> list[BucketQueue]:
    if comm not in _queues:
        _queues[comm] = Queues(comm)
    return _queues[comm].all


def acquire_queue(comm: Any, owner: object, queue: BucketQueue | None) -> BucketQueue:
    """Return an empty queue for `owner`, which has `queue` so far. Collective.

    Without one, it gets that of an optimizer that all ranks have deleted, or a new one.
    """
    queues = queues_of(comm)
    if queue is None:
        unowned = numpy.array([*(each.owner() is None for each in queues), True])
        index = comm.all_reduce(unowned, "min").argmax()
        if index == len(queues):
            queues.append(BucketQueue(comm))
        queue = queues[index]
    queue.discard(comm)
    queue.formats = []
    queue.was_wasted &= queue.owner() is owner
    queue.owner = weakref.ref(owner)
    return queue
