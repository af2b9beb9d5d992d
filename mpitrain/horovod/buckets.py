"""The channels on which optimizers all-reduce their buckets without negotiating first.

A rank launches the buckets of a step in one fixed order, without knowing whether the others will:
they may have joined, or may never run this backward. `finish_step` is the negotiated operation
after which all ranks have launched equally many. A rank that lags behind launches zeros.
"""

import math
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from mpitrain.backend.work import translate_errors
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

    def is_open(self) -> bool:
        """Whether a further bucket can be launched in this step."""
        return len(self.launched) < len(self.formats) and self._engine.broken is None

    def launch(self, flat: torch.Tensor, snapshot: torch.Tensor | None = None) -> None:
        work = self.channel.all_reduce(flat, self.op, what=f"bucket {len(self.launched)}")
        work.awaited_until = math.inf  # the timeout starts when this rank waits for it
        self.launched.append(Launched(work, flat, snapshot))

    def finish(self, comm: Any, valid: torch.Tensor) -> list[Launched | None]:
        """Return the buckets in flight, with None for one that is of no use. Collective.

        `valid` has the status of each bucket; a launched one that is ABSENT counts as OUTDATED.
        """
        own = valid[: len(self.launched)]
        own[own == ABSENT] = OUTDATED
        statuses = [status for status in comm.all_reduce(valid, "max").tolist() if status]
        lagging = self.formats[len(self.launched) : len(statuses)]
        for count, dtype, device in lagging:
            self.launch(torch.zeros(count, dtype=dtype, device=device))
        launched, self.launched = self.launched, []
        for bucket, status in zip(launched, statuses, strict=True):
            if lagging or status == OUTDATED:  # nobody else will wait for it
                bucket.work.wait()
        return [b if s == VALID else None for b, s in zip(launched, statuses, strict=True)]

    def no_status(self) -> torch.Tensor:
        return torch.full((len(self.formats),), ABSENT, device="cpu")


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
        if self.all:
            if comm.engine.witness is not None:
                comm.engine.witness.be_patient()  # as in `shutdown`: rank 0 may have work left
            comm.caller.meet(comm.setup_lane, "the end of the program")
        for queue in self.all:
            queue.finish(comm, queue.no_status())
            queue.formats = []  # nothing is launched any more


_queues: dict[Any, Queues] = {}


def queues_of(comm: Any) -> list[BucketQueue]:
    if comm not in _queues:
        _queues[comm] = Queues(comm)
    return _queues[comm].all


@translate_errors()
def finish_step(group: Any, tensors: list[torch.Tensor], index: int, _: str) -> Any:
    """Run `finish` of queue number `index`. The last option only has to be equal on all ranks."""
    comm = group.rank_set.comm
    return queues_of(comm)[index].finish(comm, tensors[0])
