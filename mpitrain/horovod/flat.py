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
from torch.utils.weak import TensorWeakRef

from mpitrain.gradients.arena import BUCKET_BYTES
from mpitrain.gradients.buffers import Buffers
from mpitrain.gradients.exchange import Gradients
from mpitrain.gradients.schedule import AtEnd
from mpitrain.horovod.compression import GradientEncoding
from mpitrain.horovod.overlap import OverlapTransport
from mpitrain.horovod.queues import BucketQueue
from mpitrain.utils.torch_compat import base_of, current_graph_task_id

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
        # By index: gradients that the program may hold, and that therefore stay p.grad.
        self._held: dict[int, TensorWeakRef] = {}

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
            self._make_ready(task)
        slot = core.slots[index]
        held = self._held.get(index)
        if base_of(grad) is None and (held is None or held() is not grad):
            core.keep(slot, param)
        elif self._overlaps:
            core.standing.put(slot, grad)
        if self._overlaps and not self.is_outdated:
            self._transport.note(slot, core.streams)

    def _make_ready(self, task: int) -> None:
        self._task = task
        with self._core.streams:
            self._core.renew()

    def compare(self) -> None:
        """Compare the buckets in flight with the gradients, while the link is still busy. Local."""
        core = self._core
        if not self._overlaps or self.is_outdated:
            return
        with core.streams:
            for slot in self._arena.slots if self._task is not None else ():
                if not slot.holds(slot.param.grad):
                    core.standing.put(slot, slot.param.grad.detach())
            self._transport.compare()

    def reduce(self) -> None:
        """Let every p.grad, of which none is missing, hold the result. Collective."""
        core = self._core
        if self._task is None:
            self._make_ready(-1)
        with core.streams:
            outside = self._move_in()
            if self._overlaps and self._arena is not None:
                self._transport.agree(self._comm)
            core.changed()
            core.settle()
            for index, grad in outside.items():
                param = core.params[index]
                param.grad = grad.copy_(param.grad)
        self._held = {index: TensorWeakRef(grad) for index, grad in outside.items()}
        self._arena = core.arena

    def _move_in(self) -> dict[int, Tensor]:
        """Make every p.grad a view of the buffer; return by index those that were none."""
        core, outside = self._core, {}
        for index, (param, slot) in enumerate(zip(core.params, core.slots, strict=True)):
            if slot is None or not slot.holds(param.grad):
                outside[index] = param.grad
                param.grad = param.grad.detach()
                core.keep(slot, param)
        return outside

    def begin_step(self, counts: Counter[int], passes: float) -> None:
        """Expect each gradient as often as in the step that `counts` describes."""
        self._task = None
        if self._overlaps:
            expected = [max(passes, counts[id(p)]) for p in self._core.params]
            self._transport.begin_step(self._arena, expected)
