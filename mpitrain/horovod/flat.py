"""Runs the core's reducer with Horovod's semantics: `p.grad` is local until `synchronize`.

Backward accumulates in the flat gradient buffer, as within `no_sync`, and `synchronize` runs the
core's pass. Between nodes and on GPUs, copies of the buckets are sent before that: `overlap.py`.
"""

from collections import Counter
from collections.abc import Mapping
from math import inf
from typing import Any

import torch
from torch import Tensor

from mpitrain.gradients.arena import BUCKET_BYTES
from mpitrain.gradients.buffers import Buffers
from mpitrain.gradients.exchange import Gradients
from mpitrain.gradients.schedule import AtEnd
from mpitrain.horovod.compression import GradientEncoding
from mpitrain.horovod.overlap import OverlapTransport
from mpitrain.horovod.queues import BucketQueue
from mpitrain.utils.torch_compat import current_graph_task_id, version_of

BUCKETS = 16  # at least, for a large model: the last one overlaps with little
MIN_BUCKET_BYTES = 256 << 10


def overlap_pays(comm: Any, params: list[Any]) -> bool:
    """Within a node's host memory, the copies for the overlap cost more than the all-reduce."""
    return comm.node_count > 1 or not all(p.is_cpu for p in params)


class FlatGradients:
    """The dense gradients of `named`, which are the same on all ranks.

    `counts` has the hook calls of this step by parameter id, from which the core learns the order.
    """

    def __init__(
        self,
        named: Mapping[str, Any],
        comm: Any,
        queue: BucketQueue,
        encoding: GradientEncoding,
        counts: Counter[int],
    ) -> None:
        params = list(named.values())
        self._overlaps = overlap_pays(comm, params)
        limit = inf
        if self._overlaps:
            share = sum(p.nbytes for p in params) // BUCKETS
            limit = min(max(share, MIN_BUCKET_BYTES), BUCKET_BYTES)
        self._comm = comm
        self._transport = OverlapTransport(queue, encoding)
        self._core = Gradients(
            params,
            list(named),
            lane=queue.channel,
            transport=self._transport,
            schedule=AtEnd,
            limit=limit,
            on_begin=lambda: None,
            buffers=Buffers(torch.nn.Module(), "local", queue.channel),
            place=(comm.rank, comm.size),
            apart=True,
        )
        self._core.attach(True)
        self._indices = {id(p): index for index, p in enumerate(params)}
        for key in counts:
            if key in self._indices:
                self._core.learning.note(self._indices[key])
        self._arena: Any = None  # as of the last pass
        self._task: int | None = None  # the backward for which the buffer was last made ready
        self._outside: list[int] = []  # the indices whose p.grad is no view of its slot

    @property
    def is_outdated(self) -> bool:
        """Whether the core has rebuilt its buffer on this rank alone."""
        return self._core.arena is not self._arena

    def take(self, param: Tensor) -> None:
        """Move a gradient that backward has just accumulated into the buffer. Local."""
        core, index, grad = self._core, self._indices.get(id(param)), param.grad
        if index is None or grad is None or grad.layout is not torch.strided or grad.requires_grad:
            return
        if not param.is_cpu:
            core.streams.add(param.device)
        if self._task != (task := current_graph_task_id()):
            self._task = task
            with core.streams:
                core.renew()
        slot = core.slots[index]
        if not version_of(grad):  # else autograd has added to a tensor that the program may hold
            core.keep(slot, param)
        elif self._overlaps:
            core.standing.put(slot, grad)
        if self._overlaps and not self.is_outdated:
            self._transport.note(slot, core.streams)

    def prepare(self) -> None:
        """Copy into the buffer the gradients, none missing, that lie elsewhere. Local.

        It also compares the buckets in flight, while the link is still busy.
        """
        core = self._core
        if self.is_outdated:
            return
        with core.streams:
            self._outside = self._find_outside()
            if self._outside:  # the program may hold what is in their slots: the buffer then moves
                core.renew()
                self._outside = self._find_outside()
            for index in self._outside:
                core.slots[index].view.copy_(core.params[index].grad.detach())
            if self._overlaps:
                self._transport.compare()

    def _find_outside(self) -> list[int]:
        return [slot.index for slot in self._core.arena.slots if not slot.holds(slot.param.grad)]

    def reduce(self) -> None:
        """Let every p.grad hold the result; one outside the buffer stays there. Collective."""
        core, is_first = self._core, self._arena is None
        indices = range(len(core.params)) if is_first else self._outside
        outside = {index: core.params[index].grad for index in indices}
        with core.streams:
            for index, grad in outside.items():
                if is_first:
                    core.params[index].grad = grad.detach()
                else:
                    core.slots[index].lend()
            if self._overlaps and not is_first:
                self._transport.agree(self._comm)
            core.changed()
            core.settle()
            for index, grad in outside.items():
                param = core.params[index]
                param.grad = grad.copy_(param.grad)
        self._arena = core.arena

    def begin_step(self, counts: Counter[int], passes: float) -> None:
        """Expect each gradient as often as in the step that `counts` describes."""
        if self._overlaps:
            expected = [max(passes, counts[id(p)]) for p in self._core.params]
            self._transport.begin_step(self._arena, expected)
