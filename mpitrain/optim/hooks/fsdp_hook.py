"""Passes the gradient shards of an FSDP2 model to a `Method`, while backward runs.

After a unit's reduce-scatter, FSDP2 calls the post-accumulate hook of each parameter. The hook
takes the shard out of `param.grad`, so that a second use of the unit cannot write into a message.
A full bucket is copied into new memory and launched. At the end of backward that memory becomes
the gradients, so they exist once, and only until `zero_grad`.

Replicas may use different parameters, yet must launch the same buckets in the same order. During
backward they follow a plan: the buckets of the last two passes, in the order of the last. At its
end they all-reduce which gradients they have, and launch the other buckets that any of them needs.

A pipeline schedule reduces each stage after its last backward, outside autograd. The gradients of
a rank's stages stay in `param.grad` until the last of them is reduced, and are sent as one pass.
"""

import dataclasses
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain, compress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Bucket, Slot, cut, kinds_of
from mpitrain.optim.hooks.discarded_gradients import all_cleared
from mpitrain.optim.method.method import Method
from mpitrain.utils import torch_compat
from mpitrain.utils.dtensors import shard_of, sharded_like
from mpitrain.utils.dynamo import check_not_compiled_autograd
from mpitrain.utils.gpu_streams import SharedStreams
from mpitrain.utils.protocols import Work
from mpitrain.utils.torch_compat import Unit

BUCKET_BYTES = 4 << 20  # a unit's buckets are launched together, so that their phases overlap
SMALL_BYTES = 64 << 10  # smaller shards of all units share their buckets


class _LaunchPlan:
    """The buckets to launch while backward runs, in an order that is the same on all replicas.

    They are those that both of the last two passes needed, in the order of the last. If two kinds
    of pass alternate, as when the loss has a backward of its own, they are those of the other kind.
    """

    def __init__(self, buckets: list[Bucket]) -> None:
        usual_order = reversed(buckets)  # until one has been seen
        self.buckets = [x for x in usual_order if x.slots[0].view.nbytes >= SMALL_BYTES]
        self._last_pass = buckets
        self._pass_before_last: list[Bucket] = []

    def add_pass(self, needed: list[Bucket]) -> None:
        """Plan the next pass, after one in which the buckets `needed` became full in this order."""
        in_last_pass = set(self._last_pass)
        alternates = set(needed) == set(self._pass_before_last) and set(needed) != in_last_pass
        if alternates:
            self.buckets = self._last_pass
        else:
            self.buckets = [bucket for bucket in needed if bucket in in_last_pass]
        self._pass_before_last = self._last_pass
        self._last_pass = needed


class _PassFlags(NamedTuple):
    """What the replicas all-reduce at the end of backward. The first three are by slot."""

    used: list[int]  # it has a local gradient
    late: list[int]  # a gradient came when its bucket was full
    earlier: list[int]  # `param.grad` holds that of an earlier pass
    order: list[int]  # by bucket: when it became full
    checksums: list[int]  # that of the weights and its negative, whose maxima cancel if all agree


class ShardReducer:
    """Averages the gradients of the DTensors `params` over the replicas, except in local steps.

    Each backward calls `begin()`, and at its end `finish(gradient shards)` if it has reduced any.
    `roots` gives the outermost FSDP2 module around each one, which in a pipeline is its stage.
    """

    def __init__(
        self,
        *,
        units: Sequence[Unit],
        roots: Mapping[Any, Any],
        params: Sequence[Tensor],
        method: Method,
        begin: Callable[[], None],
        finish: Callable[[list[Tensor]], None],
    ) -> None:
        self.accumulating = False  # whether an earlier backward of this step has been reduced
        self._units = units
        self._params = params
        self._method = method
        self._on_begin = begin
        self._finish = finish

        # The buckets.
        self._layout = _layout_of(units, params, method)
        self._plan = _LaunchPlan(self._layout.buckets)
        self._slots = {id(params[slot.index]): slot for slot in self._layout.slots}
        self._unit_of = {id(param): unit for unit in units for param in unit.params}

        # The current backward.
        self._in_backward = False
        self._held: dict[Slot, Tensor] = {}  # local gradients that have not been launched
        self._late: dict[Slot, Tensor] = {}  # those that came when their bucket was full
        self._used: set[Slot] = set()  # with a local gradient since the last reduction
        self._missing: dict[Bucket, set[Slot]] = {}  # of the buckets that are due in this backward
        self._full: dict[Bucket, int] = {}  # numbered from 1, in the order of this backward
        self._in_flight: dict[Bucket, tuple[Work, dict[Slot, Tensor]]] = {}

        # The stages of a pipeline.
        self._stage_of = {id(x): roots[unit.modules[0]] for unit in units for x in unit.params}
        self._running: set[Any] = set()  # stages between a forward and their reduction
        self._waiting: dict[Any, list[Tensor]] = {}  # by stage: its reduced parameters

        # In FSDP2's stream, a wait for the link would hold up the next reduce-scatter.
        self._stream = torch.cuda.Stream(params[0].device) if params[0].is_cuda else None
        self._writers = SharedStreams()  # FSDP2's, which may differ between units

        self._handles = self._replace_all_reduce()

    def _replace_all_reduce(self) -> list[RemovableHandle]:
        """Stop FSDP2's all-reduce between the replicas, and return the hooks that replace it."""
        reducer = weakref.proxy(self)  # the collector does not see these hooks; the modules own us
        on_gradient = partial(ShardReducer._after_reduce_scatter, reducer)
        handles = [param.register_post_accumulate_grad_hook(on_gradient) for param in self._params]
        for unit in self._units:
            unit.stop_all_reduce()
            on_forward = partial(self._after_forward, unit)
            handles += [module.register_forward_hook(on_forward) for module in unit.modules]
        return handles

    def release(self) -> None:
        while self._handles:
            self._handles.pop().remove()
        for unit in self._units:
            unit.restore_all_reduce(
                partial(self._method.communication.gradient_comm.all_reduce, op="mean")
            )

    @torch_compat.disable_dynamo
    def _after_forward(self, unit: Unit, module: object, args: object, output: object) -> None:
        """Watch for the outermost backward; with reentrant checkpoints, hooks run in inner ones."""
        if self._in_backward and torch_compat.current_graph_task_id() == -1:  # it has raised
            self._wait()
            self._clear()
            self._waiting.clear()
            self._method.discard_backward()
        stage = self._stage_of[id(unit.params[0])]
        for tensor in _computed_tensors(output):
            tensor.register_hook(self._begin)
            if any(param.requires_grad for param in unit.params):
                self._running.add(stage)
        if stage in self._waiting:
            raise UsageError(
                "a pipeline stage runs again before the rank's other stages have had gradients, "
                "so none were averaged: freeze unused stages, and with a zero-bubble schedule "
                "pass reshard_after_forward=False to fully_shard"
            )

    @torch_compat.disable_dynamo
    def _begin(self, *_: object) -> None:
        if self._in_backward:
            return
        check_not_compiled_autograd()
        if change := next(filter(None, (unit.find_change() for unit in self._units)), None):
            raise UsageError(
                f"{change} after the method was registered: do that first, or close() the state "
                "on all ranks before it and register again"
            )
        self._in_backward = True
        self._on_begin()
        if torch_compat.current_graph_task_id() != -1:
            # Queued twice, to run after the callbacks in which FSDP2 reduces its last units.
            torch_compat.queue_callback(partial(torch_compat.queue_callback, self._end))

    @torch_compat.disable_dynamo
    @torch.no_grad()
    def _after_reduce_scatter(self, param: Tensor) -> None:
        stage = self._stage_of[id(param)]
        if torch_compat.current_graph_task_id() == -1:
            if stage not in self._waiting:
                self._waiting[stage] = []
                self._unit_of[id(param)].call_after_reduction(partial(self._end_stage, stage))
            if self._running - {stage}:
                self._waiting[stage].append(param)
                return
        self._take(param)

    @torch_compat.never_compile
    @torch.no_grad()
    def _end_stage(self, stage: Any) -> None:
        """The schedule scales a stage's gradients right after this, so they must be in place."""
        self._running.discard(stage)
        if not self._running:
            while self._waiting:
                for param in self._waiting.popitem()[1]:
                    self._take(param)
            self._end()

    def _take(self, param: Tensor) -> None:
        """Take the gradient shard of `param`, and launch the buckets that are then due.

        In local steps, and with a single replica, it stays in `param.grad`. After
        `set_requires_all_reduce(False)` it is held, but does not fill its bucket.
        """
        self._begin()
        method = self._method
        unit = self._unit_of[id(param)]
        slot = self._slots[id(param)]
        bucket = slot.bucket
        gradient = shard_of(param.grad)
        self._follow_writer(gradient, unit)
        method.carryover.add_to_shard(slot.index, gradient)
        is_due = unit.requires_all_reduce
        if is_due:
            self._missing.setdefault(bucket, set(bucket.slots)).discard(slot)
        if method.rounds.local or method.communication.gradient_comm.size == 1:
            return

        param.grad = None
        if gradient.nbytes < SMALL_BYTES:  # a view would keep the gradients of its whole unit alive
            gradient = gradient.clone()
        self._hold(slot, gradient)
        if is_due and not self._missing[bucket]:
            self._full.setdefault(bucket, len(self._full) + 1)
            self._launch_full_buckets()

    def _follow_writer(self, gradient: Tensor, unit: Unit) -> None:
        """Make sure that no message reads `gradient` before FSDP2's stream has written it."""
        if not gradient.is_cpu:
            self._writers.add(gradient.device)
        elif unit.mesh.device_type != "cpu":  # before torch 2.13, the offload is still in flight
            torch.accelerator.current_stream().synchronize()

    def _hold(self, slot: Slot, gradient: Tensor) -> None:
        """Keep a gradient for its bucket, or for a second reduction if that is already full."""
        if self._stream is not None:
            gradient.record_stream(self._stream)
        held = self._late if slot.bucket in self._full else self._held
        if slot in held:
            held[slot].add_(gradient)
        else:
            held[slot] = gradient
        self._used.add(slot)

    def _launch_full_buckets(self) -> None:
        """Follow the plan up to the first bucket that is not full."""
        for bucket in self._plan.buckets[len(self._in_flight) :]:
            if bucket not in self._full:
                return
            self._launch(bucket)

    def _launch(self, bucket: Bucket) -> None:
        method = self._method
        _, _, compressor, *_ = bucket.kind
        self._writers.wait()
        with self._own_stream():
            if not self._in_flight:
                method.communication.transport.begin(self._layout, self.accumulating)
                for slot in self._layout.slots:
                    slot.used = False
            values, views = self._fill(bucket)
            work = method.communication.transport.start_on(bucket.parts[0], values)
            self._in_flight[bucket] = work, views
            if compressor is not None:
                method.communication.advance()

    def _fill(self, bucket: Bucket) -> tuple[Tensor, dict[Slot, Tensor]]:
        """Move a bucket's held gradients into new memory. Return it, and a view for each slot."""
        dtype, device, *_ = bucket.kind
        values = torch.empty(len(bucket.span), dtype=dtype, device=device)
        views = {}
        written = 0  # elements
        for slot in bucket.slots:
            start = slot.view.storage_offset() - bucket.span.storage_offset()
            end = start + slot.view.numel()
            views[slot] = values[start:end].view(slot.view.shape)
            if slot in self._held:
                values[written:start].zero_()  # padding, and unused parameters
                views[slot].copy_(self._held.pop(slot))
                slot.used = True
                written = end
        values[written:].zero_()
        return values, views

    def _own_stream(self) -> Any:
        if self._stream is None:
            return nullcontext()
        self._stream.wait_stream(torch.cuda.current_stream())
        return torch.cuda.stream(self._stream)

    def _wait(self) -> dict[Slot, Tensor]:
        """Wait for all buckets in flight, and return their averaged gradients."""
        in_flight, self._in_flight = self._in_flight, {}
        means = {}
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
        held_back = not all(unit.requires_all_reduce for unit in self._units)
        if self._missing or held_back:  # otherwise only the inputs have got gradients
            self._method.checks.note_backward()
        if not self._missing:  # the gradients accumulate
            self._in_backward = False
            return
        self._writers.wait()  # FSDP2 does not after set_is_last_backward(False)
        if self._used:
            for bucket in self._plan.buckets[len(self._in_flight) :]:
                self._launch(bucket)
            used, again = self._agree()
            self._reduce(used, again)
            self._reduce(again)
        self._clear()
        self._finish([shard_of(param.grad) for param in self._params if param.grad is not None])

    def _clear(self) -> None:
        for collection in self._held, self._late, self._used, self._full, self._missing:
            collection.clear()
        self._in_backward = False

    def _agree(self) -> tuple[set[Slot], set[Slot]]:
        """Return the slots that any replica has used, and those to reduce twice. Collective."""
        sample = self._method.drift.take()
        flags = self._max_over_replicas(self._own_flags(sample.checksum if sample else 0))
        if sample is not None and sum(flags.checksums) != 0:
            sample.report()
        used = set(compress(self._layout.slots, flags.used))
        late = set(compress(self._layout.slots, flags.late))
        earlier = set(compress(self._layout.slots, flags.earlier))
        needed = {slot.bucket for slot in used}
        self._plan.add_pass(sorted(needed, key=lambda x: (flags.order[x.index], x.index)))
        return used, late | (used & earlier)

    def _own_flags(self, checksum: int) -> _PassFlags:
        slots = self._layout.slots
        buckets = self._layout.buckets
        checksum %= 2**31  # the flags are int32
        return _PassFlags(
            used=[slot in self._used for slot in slots],
            late=[slot in self._late for slot in slots],
            earlier=[not all_cleared([self._params[slot.index]]) for slot in slots],
            order=[self._full.get(bucket, len(buckets)) for bucket in buckets],
            checksums=[checksum, -checksum],
        )

    def _max_over_replicas(self, own: _PassFlags) -> _PassFlags:
        """All-reduce the flags in one message, and wait for the buckets in flight. Collective."""
        flat = torch.tensor(list(chain.from_iterable(own)), dtype=torch.int32, device="cpu")
        work = self._method.communication.flags_channel.all_reduce(
            flat, op="max", what="used parameters"
        )
        with self._own_stream():  # first, because only their waits launch their later phases
            for bucket_work, _ in self._in_flight.values():
                bucket_work.wait()
        work.wait()
        fields = flat.split([len(field) for field in own])
        return _PassFlags._make(field.tolist() for field in fields)

    def _reduce(self, slots: Collection[Slot], again: Collection[Slot] = ()) -> None:
        """Make the means of `slots` their gradients; of those in `again`, hold them once more."""
        unsent = {slot.bucket for slot in slots} - self._in_flight.keys()
        for bucket in sorted(unsent, key=lambda bucket: bucket.index):
            self._launch(bucket)
        for slot, mean in self._wait().items():
            param = self._params[slot.index]
            if slot in again:
                rest = self._late.get(slot, shard_of(param.grad))
                self._held[slot] = mean if rest is None else mean.add_(rest)
            elif slot in slots:
                param.grad = sharded_like(param, mean)
        self.accumulating = True


def _computed_tensors(output: object) -> Iterator[Tensor]:
    for leaf in torch_compat.tree_leaves(output):
        if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
            yield leaf
        elif dataclasses.is_dataclass(leaf):
            for field in dataclasses.fields(leaf):
                yield from _computed_tensors(getattr(leaf, field.name, None))


def _layout_of(units: Sequence[Unit], params: Sequence[Tensor], method: Method) -> Arena:
    """Return buckets whose large shards are of one unit, so that none is held for long."""
    shards = [shard_of(param) for param in params]
    large = {id(params[i]): i for i, shard in enumerate(shards) if shard.nbytes >= SMALL_BYTES}
    small = [index for index, param in enumerate(params) if id(param) not in large]
    by_unit = [[large[id(param)] for param in unit.params if id(param) in large] for unit in units]
    order: list[int] = []
    groups = []
    apart: dict[str, Any] = {
        "codes": method.communication.codecs,
        "shardings": method.weights.sharding_ids,
    }
    for own in *by_unit, small:
        kinds = kinds_of(shards, own, **apart)
        nbytes = [shards[i].nbytes for i in own]
        for group in cut(kinds, nbytes, BUCKET_BYTES, BUCKET_BYTES):
            groups.append(range(len(order), len(order) + len(group)))
            order += [own[position] for position in group]
    return Arena(shards, order, groups=groups, layout_only=True, **apart)
