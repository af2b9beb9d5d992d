"""Passes the gradient shards of an FSDP2 model to a `Strategy`, while backward runs.

After a unit's reduce-scatter, FSDP2 calls the post-accumulate hook of each parameter. The hook
takes the shard out of `param.grad`, so that a second use of the unit cannot write into a message.
A full bucket is copied into new memory and launched. At the end of backward that memory becomes
the gradients, so they exist once, and only until `zero_grad`.
"""

import dataclasses
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Bucket, Slot, cut, kinds_of
from mpitrain.optim.fsdp_internals import Unit
from mpitrain.optim.strategy import Strategy
from mpitrain.utils import torch_compat
from mpitrain.utils.dtensors import shard_of, sharded_like
from mpitrain.utils.protocols import Work

BUCKET_BYTES = 4 << 20  # a unit's buckets are launched together, so that their phases overlap
SMALL_BYTES = 64 << 10  # smaller shards of all units share their buckets


class ShardReducer:
    """Averages the gradients of the DTensors `params` over the replicas, except in local steps.

    Each backward calls `begin()`, and at its end `finish(gradient shards)` if it has reduced any.
    """

    def __init__(
        self,
        *,
        units: Sequence[Unit],
        params: Sequence[Tensor],
        strategy: Strategy,
        begin: Callable[[], None],
        finish: Callable[[list[Tensor]], None],
    ) -> None:
        self.accumulating = False  # whether an earlier backward of this step has been reduced
        self._units, self._params, self._strategy = units, params, strategy
        self._on_begin, self._finish = begin, finish
        self._layout = _layout_of(units, params, strategy)
        self._held: dict[Slot, Tensor] = {}  # local gradients that have not been launched
        self._in_flight: dict[Bucket, tuple[Work, dict[Slot, Tensor]]] = {}
        self._missing: dict[Bucket, set[Slot]] = {}  # of the buckets that are due in this backward
        self._in_backward = False
        # In FSDP2's stream, a wait for the link would hold up the next reduce-scatter.
        self._stream = torch.cuda.Stream(params[0].device) if params[0].is_cuda else None
        self._slots = {id(params[slot.index]): slot for slot in self._layout.slots}
        self._unit_of = {id(param): unit for unit in units for param in unit.params}
        reducer = weakref.proxy(self)  # the collector does not see these hooks; the modules own us
        hook = partial(ShardReducer._after_reduce_scatter, reducer)
        self._handles = [param.register_post_accumulate_grad_hook(hook) for param in params]
        for unit in units:
            unit.stop_all_reduce()
            self._handles += [x.register_forward_hook(self._after_forward) for x in unit.modules]

    def release(self) -> None:
        while self._handles:
            self._handles.pop().remove()
        for unit in self._units:
            unit.restore_all_reduce()

    @torch_compat.disable_dynamo
    def _after_forward(self, module: object, args: object, output: object) -> None:
        """Watch for the outermost backward; with reentrant checkpoints, hooks run in inner ones."""
        if self._in_backward and torch_compat.current_graph_task_id() == -1:  # it has raised
            self._wait()
            self._held, self._missing, self._in_backward = {}, {}, False
            self._strategy.zero_grad()
        for tensor in _computed_tensors(output):
            tensor.register_hook(self._begin)

    @torch_compat.disable_dynamo
    def _begin(self, *_: object) -> None:
        if self._in_backward:
            return
        for change in filter(None, (unit.find_change() for unit in self._units)):
            raise UsageError(
                f"{change} after the method was registered: do that first, or close() the state "
                "on all ranks before it and register again"
            )
        self._in_backward = True
        self._on_begin()
        # Queued twice, to run after the callbacks in which FSDP2 reduces its last units.
        torch_compat.queue_callback(partial(torch_compat.queue_callback, self._end))

    @torch_compat.disable_dynamo
    @torch.no_grad()
    def _after_reduce_scatter(self, param: Tensor) -> None:
        self._begin()
        unit, slot = self._unit_of[id(param)], self._slots[id(param)]
        strategy, gradient, bucket = self._strategy, shard_of(param.grad), slot.bucket
        strategy.carryover.add_to_shard(slot.index, gradient)
        if unit.requires_all_reduce:
            self._missing.setdefault(bucket, set(bucket.slots)).discard(slot)
        if strategy.rounds.local or strategy.gradient_comm.size == 1:
            return
        param.grad = None
        if gradient.nbytes < SMALL_BYTES:  # a view would keep the gradients of its whole unit alive
            gradient = gradient.clone()
        if self._stream is not None:
            gradient.record_stream(self._stream)
        self._held[slot] = self._held[slot].add_(gradient) if slot in self._held else gradient
        if unit.requires_all_reduce and not self._missing[bucket] and bucket not in self._in_flight:
            self._launch(bucket)

    def _launch(self, bucket: Bucket) -> None:
        strategy, (dtype, device, compressor) = self._strategy, bucket.kind
        with self._own_stream():
            if not self._in_flight:
                strategy.transport.begin(self._layout, self.accumulating)
                for slot in self._layout.slots:
                    slot.used = False
            values, views, end = torch.empty(len(bucket.span), dtype=dtype, device=device), {}, 0
            for slot in (slot for slot in bucket.slots if slot in self._held):
                start = slot.view.storage_offset() - bucket.span.storage_offset()
                values[end:start].zero_()  # padding, and unused parameters
                end, slot.used = start + slot.view.numel(), True
                views[slot] = values[start:end].view(slot.view.shape).copy_(self._held.pop(slot))
            values[end:].zero_()
            self._in_flight[bucket] = strategy.transport.start_on(bucket.parts[0], values), views
            if compressor is not None:
                strategy.advance()

    def _own_stream(self) -> Any:
        if self._stream is None:
            return nullcontext()
        self._stream.wait_stream(torch.cuda.current_stream())
        return torch.cuda.stream(self._stream)

    def _wait(self) -> dict[Slot, Tensor]:
        """Wait for all buckets in flight, and return their averaged gradients."""
        in_flight, self._in_flight, means = self._in_flight, {}, {}
        with self._own_stream():
            for work, views in in_flight.values():
                work.wait()
                means.update(views)
        if self._stream is not None:
            torch.cuda.current_stream().wait_stream(self._stream)
        return means

    @torch_compat.disable_dynamo
    @torch.no_grad()
    def _end(self) -> None:
        due, self._missing, self._in_backward = bool(self._missing), {}, False
        while due and (self._held or self._in_flight):  # twice if a unit was used twice
            for bucket in self._layout.buckets:
                if bucket not in self._in_flight and not self._held.keys().isdisjoint(bucket.slots):
                    self._launch(bucket)
            for slot, mean in self._wait().items():
                if slot in self._held:
                    self._held[slot].add_(mean)
                else:
                    self._params[slot.index].grad = sharded_like(self._params[slot.index], mean)
            self.accumulating = True
        if due:
            self._finish([shard_of(param.grad) for param in self._params if param.grad is not None])


def _computed_tensors(output: object) -> Iterator[Tensor]:
    for leaf in torch_compat.tree_leaves(output):
        if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
            yield leaf
        elif dataclasses.is_dataclass(leaf):
            for field in dataclasses.fields(leaf):
                yield from _computed_tensors(getattr(leaf, field.name, None))


def _layout_of(units: Sequence[Unit], params: Sequence[Tensor], strategy: Strategy) -> Arena:
    """Return buckets whose large shards are of one unit, so that none is held for long."""
    shards = [shard_of(param) for param in params]
    large = {id(params[i]): i for i, shard in enumerate(shards) if shard.nbytes >= SMALL_BYTES}
    small = [index for index, param in enumerate(params) if id(param) not in large]
    by_unit = [[large[id(param)] for param in unit.params if id(param) in large] for unit in units]
    order: list[int] = []
    groups = []
    for own in *by_unit, small:
        kinds, nbytes = kinds_of(shards, own, strategy.codecs), [shards[i].nbytes for i in own]
        for group in cut(kinds, nbytes, BUCKET_BYTES, BUCKET_BYTES):
            groups.append(range(len(order), len(order) + len(group)))
            order += [own[position] for position in group]
    return Arena(shards, order, groups=groups, codes=strategy.codecs, layout_only=True)
