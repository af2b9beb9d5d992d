"""A rank's parameters as flat tensors, and their delta from a point that all ranks share.

That point is the anchor. Deltas are laid out in parts like gradients, so any compressor can encode
them. Anchors and deltas are each a copy of the parameters, in float32 where those have 16 bits. If
the rank does not train while its delta is sent, one copy serves for both (`in_place`):

                   training       exchange
    parameters     parameters     anchors
    flats          anchors        delta
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from mpitrain.comm.comparison import check_equal
from mpitrain.compressors import Compressor
from mpitrain.compressors.exchange import ACCUMULATION_DTYPES
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Arena, Part, nbytes_of
from mpitrain.synchronizers.local_steps.kernels import OuterStep, step_and_write_back, swap_delta
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.digests import differing_ranks, exact_digest
from mpitrain.utils.dtensors import by_sharding, shard_of
from mpitrain.utils.protocols import Comm, wait_for_transfer
from mpitrain.utils.subclasses import address_of, has_only_codes

PART_BYTES = 25 << 20  # the most that is sent at once
Flats = dict[Any, torch.Tensor]  # laid out like `Arena.flats`


class Replica:
    """The `params` whose indices are in `order`, their anchors, and the work buffer `flats`."""

    def __init__(
        self,
        params: Sequence[torch.Tensor],
        codes: Mapping[int, Compressor],
        order: Sequence[int],
        in_place: bool = False,
        part_bytes: int = PART_BYTES,
        shardings: Sequence[int] = (),
    ) -> None:
        self.indices = list(order)
        self.all_params, self._shardings = params, shardings
        self._codes, self.in_place, self._part_bytes = codes, in_place, part_bytes
        self._postponed: Mapping[int, torch.Tensor] = {}
        self.resting: Collection[int] = ()  # the indices that take no outer step in this exchange
        self._allocate()

    @property
    def params(self) -> list[torch.Tensor]:
        """What this rank updates of `whole_params`."""
        return self.whole_params

    @property
    def whole_params(self) -> list[torch.Tensor]:
        """They are looked up anew, because master weights may stand in for them."""
        return [self.all_params[i] for i in self.indices]

    @property
    def _low_precision(self) -> bool:
        return any(param.dtype in ACCUMULATION_DTYPES for param in self.params)

    def _new_arena(self) -> Any:
        templates = dict(zip(self.indices, map(_widened, self.params), strict=True))
        return Arena(
            templates, self.indices, self._part_bytes, codes=self._codes, shardings=self._shardings
        )

    def _allocate(self) -> None:
        check_averageable(self.whole_params)  # it may have been unfrozen
        self.arena: Any = self._new_arena()
        self.flats: Flats = self.arena.flats
        self.anchors: Flats = {}
        self._views = [slot.view for slot in self.arena.slots]
        self._anchor_views: list[torch.Tensor] = []
        self._swapped = False  # the parameters hold the anchors; an error may leave them so
        for slot, param in zip(self.arena.slots, self.whole_params, strict=True):
            slot.param = param  # frees the template

    def release(self) -> None:
        """Give up all memory. `set_anchors` allocates it again."""
        for bucket in self.arena.buckets if self.arena else ():  # or cycles would keep the memory
            bucket.slots, bucket.parts = [], []
        self.arena, self.flats, self.anchors = None, {}, {}
        self._views, self._anchor_views = [], []

    def in_use(self) -> AbstractContextManager[None]:
        """Return a context for reading and writing `params`."""
        return nullcontext()

    def share_params(self, other: bool = False) -> None:
        """Give the node's other ranks what only this rank has written. Collective there.

        With `other`, the bytes count beside those of the rounds.
        """

    def zeros(self) -> Flats:
        return {kind: torch.zeros_like(flat) for kind, flat in self.flats.items()}

    def views_of(self, flats: Flats) -> list[torch.Tensor]:
        """Return a view of `flats` for each parameter."""
        return [
            torch.as_strided(flats[kind], view.size(), view.stride(), view.storage_offset())
            for kind, view in zip(self.arena.kinds, self._views, strict=True)
        ]

    def anchors_by_index(self) -> dict[int, torch.Tensor]:
        anchors = [param.detach() for param in self.params] if self._swapped else self._anchor_views
        return dict(zip(self.indices, anchors, strict=True))

    def anchor_of(self, index: int) -> torch.Tensor:
        """Return the anchor itself, of what this rank updates of a parameter."""
        return self._anchor_views[self.indices.index(index)]

    def piece_of(self, index: int, whole: torch.Tensor) -> torch.Tensor:
        """Return the elements of a tensor like a parameter that match those of `anchor_of`."""
        return whole

    def params_and_anchors(self) -> dict[int, tuple[torch.Tensor, torch.Tensor]]:
        """Return each of `params` with its anchor, by index."""
        pairs = zip(self.params, self._anchor_views, strict=True)
        return dict(zip(self.indices, pairs, strict=True))

    def gather_anchors(self) -> dict[int, torch.Tensor]:
        """Return all anchors by index, also those of the node's other ranks. Collective there."""
        return self.anchors_by_index()

    def set_anchors(self) -> None:
        """Copy the parameters, which are equal on all ranks, to the anchors."""
        if self.arena is None:
            self._allocate()
        if not self.anchors:
            self.anchors = self.flats if self.in_place else self.zeros()
            self._anchor_views = self.views_of(self.anchors)
        _foreach(torch._foreach_copy_, self._anchor_views, self.params)
        self._swapped = False

    @torch.no_grad()
    def load_anchors(self, anchors: Mapping[int, torch.Tensor]) -> None:
        """Take `anchors`, and the parameter itself where its anchor is missing."""
        self.set_anchors()
        for index, anchor in self.anchors_by_index().items():
            if index in anchors:
                anchor.copy_(anchors[index])

    def reset_to_anchors(self) -> None:
        _foreach(torch._foreach_copy_, self.params, self._anchor_views)

    def read_params(self) -> None:
        _foreach(torch._foreach_copy_, self._views, self.params)

    def write_params(self) -> None:
        _foreach(torch._foreach_copy_, self.params, self._views)

    @torch.no_grad()
    def compute_delta(self) -> None:
        """Write parameters - anchors to `flats`. If in place, `apply_delta` must follow."""
        if self.in_place:  # of parameters that share memory, only the first gets a delta
            if self._swapped:
                self.set_anchors()
            self._swapped = True
            for param, view in zip(self.params, self._views, strict=True):
                swap_delta(param, view)
        else:
            self.read_params()
            _foreach(torch._foreach_sub_, self._views, self._anchor_views)
        for slot, param in zip(self.arena.slots, self.whole_params, strict=True):
            slot.param = param  # it may be a stand-in
            if slot.index in self._postponed:
                slot.view.masked_fill_(self._postponed[slot.index], 0)

    def mark_resting(self, indices: Collection[int], keeps_unsent: bool) -> None:
        """Leave these parameters out of the outer step. Their residuals wait if they send nothing.

        `keeps_unsent`: what is not sent of a delta stays in the parameter.
        """
        self.resting = indices
        for slot in self.arena.slots:
            slot.used = slot.index not in indices or not keeps_unsent and bool(slot.view.any())
            if not slot.used and keeps_unsent:
                slot.view.zero_()

    def postpone(self, flags: Mapping[int, torch.Tensor]) -> None:
        """Keep each delta whose flag is set in its parameter; call it before `compute_delta`.

        The flags are booleans on a GPU, which the host has not read yet. In place, the ranks then
        have different weights and anchors, until the next exchange has settled the write.
        """
        if not self.in_place:
            self._postponed = flags
            return
        for index, (param, anchor) in self.params_and_anchors().items() if flags else ():
            if index in flags:
                torch.where(flags[index], param.detach(), anchor, out=anchor)

    def advance_anchors(self) -> None:
        """Add `flats` to the anchors."""
        _foreach(torch._foreach_add_, self._anchor_views, self._views)

    def compute_steps(self, steps: Sequence[OuterStep]) -> None:
        """Replace the mean delta in `flats` by the outer step of each parameter."""
        for view, step in zip(self._views, steps, strict=True):
            step.compute(view)

    def apply_delta(self, mixing: float = 0.0, steps: Sequence[OuterStep] = ()) -> None:
        """Advance the anchors and move the parameters there, but for the fraction `mixing`.

        They advance by the `steps` of the mean delta in `flats`, by default by that delta.
        """
        steps = steps or [OuterStep()] * len(self._views)
        if self.in_place:
            for param, view, step in zip(self.params, self._views, steps, strict=True):
                step_and_write_back(param, view, step)
            self._swapped = False
            return
        self.compute_steps(steps)
        self.advance_anchors()
        if mixing:
            self.read_params()
            _foreach(torch._foreach_lerp_, self._views, self._anchor_views, 1 - mixing)
            self.write_params()
        else:
            self.reset_to_anchors()
            if self._low_precision:
                self.set_anchors()

    @torch.no_grad()
    def add_to_params(self, flats: Flats, factor: float) -> None:
        """Add `factor * flats` to the parameters; only once where they share memory."""
        params = {address_of(param): param for param in self.params}
        views = {address_of(p): v for p, v in zip(self.params, self.views_of(flats), strict=True)}
        if self._low_precision:
            for address, view in views.items():  # rounds only once
                params[address].copy_(params[address].to(view.dtype).add_(view, alpha=factor))
        elif params:
            torch._foreach_add_([*params.values()], [*views.values()], alpha=factor)


def check_averageable(params: Iterable[torch.Tensor]) -> None:
    """Raise UsageError for a trained parameter that is stored as quantized codes."""
    for param in params:
        if param.requires_grad and has_only_codes(shard := shard_of(param)):
            raise UsageError(
                f"a trained parameter of shape {tuple(param.shape)} is a {type(shard).__name__}, "
                "and a synchronizer cannot average quantized codes: freeze it and train adapters, "
                "or use compressor='int8' instead"
            )


def wide_dtype(param: torch.Tensor) -> torch.dtype:
    return ACCUMULATION_DTYPES.get(param.dtype, param.dtype)


def _widened(param: torch.Tensor) -> torch.Tensor:
    dtype = wide_dtype(param)
    return param if dtype == param.dtype else torch.empty_like(param, dtype=dtype)


def flat_offsets(
    params: Sequence[torch.Tensor], order: Sequence[int]
) -> dict[tuple[torch.dtype, torch.device], tuple[dict[int, int], int]]:
    """Return the offsets by parameter index, and the length, of each flat of a `Replica`.

    It allocates nothing, and holds only without a compressor.
    """
    layout: dict[tuple[torch.dtype, torch.device], tuple[dict[int, int], int]] = {}
    for index in order:
        param, dtype = params[index], wide_dtype(params[index])
        offsets, end = layout.get((dtype, param.device), ({}, 0))
        offsets[index] = end
        nbytes = nbytes_of(torch.empty(param.numel(), dtype=dtype, device="meta"))
        layout[dtype, param.device] = offsets, end + nbytes // dtype.itemsize
    return layout


def broadcast_anchors(replicas: Sequence[Replica], comm: Comm) -> int:
    """Copy rank 0's anchors to all ranks, without a temporary copy; return the bytes. Collective.

    The ranks first compare digests, and equal anchors are not sent.
    """
    flats = [flat for replica in replicas for flat in replica.anchors.values() if flat.numel()]
    layout = [f"{flat.numel()} of {flat.dtype}" for flat in flats]
    check_equal([("the number of trained elements", ", ".join(layout))], comm)
    blocks = [block for flat in flats for block in flat.split(PART_BYTES // flat.element_size())]
    if comm.size == 1 or not differing_ranks(comm.all_gather_object(exact_digest(*flats))):
        return 0
    for block in blocks:
        comm.broadcast(block, 0)
    return sum(block.nbytes for block in blocks)


@torch.no_grad()
def _foreach(operation: Callable[..., object], tensors: list[torch.Tensor], *args: object) -> None:
    if tensors:  # empty while all parameters are frozen, which torch refuses
        operation(tensors, *args)


def clone(flats: Flats) -> Flats:
    return {kind: flat.clone() for kind, flat in flats.items()}


def multiply(flats: Flats, factor: float) -> None:
    for flat in flats.values() if factor != 1 else ():
        flat.mul_(factor)


def launch(
    transport: CompressedTransport,
    arena: Arena,
    parts: Iterable[Part],
    is_sent_alone: Callable[[Part], bool] = lambda part: False,
) -> None:
    """Launch the all-reduce of `parts`, which are laid out like `arena`. Collective.

    The exchange of a part that `is_sent_alone` ends before the next begins.
    """
    transport.begin(arena, False)
    for part in parts:
        part.work = transport.start(part)
        if is_sent_alone(part):
            wait_for_transfer(part.work, block=False)
    transport.residuals.commit()


def wait(parts: Iterable[Part], block: bool = True) -> None:
    """Wait for the all-reduce of `parts`. Without `block`, the host does not wait for NCCL."""
    for part in parts:
        wait_for_transfer(part.work, block=block)
        part.work = None


def synchronize_devices(replica: Replica) -> None:
    """Wait for the device's work, before it is timed or another thread uses the tensors."""
    for flat in replica.flats.values():
        if flat.device.type != "cpu":
            torch.get_device_module(flat.device).synchronize(flat.device)


def trainable(params: Sequence[torch.Tensor], known: Iterable[int] = ()) -> list[int]:
    """Return the indices of the parameters that are neither frozen nor in `known`."""
    skip = set(known)
    return [
        i
        for i, param in enumerate(params)
        if param.requires_grad
        and i not in skip
        and (param.is_floating_point() or param.is_complex())
    ]


def aliases(params: Sequence[torch.Tensor]) -> set[int]:
    """Return the indices of the trainable parameters that have the memory of an earlier one."""
    indices = [i for i in trainable(params) if params[i].numel()]
    first = {(address_of(params[i]), params[i].numel()): i for i in reversed(indices)}
    return set(indices) - set(first.values())


def partition(
    params: Sequence[torch.Tensor], order: Sequence[int], count: int, shardings: Sequence[int] = ()
) -> list[list[int]]:
    """Split `order` into `count` lists of about equal bytes, each in the given order.

    The largest parameter goes first, to the smallest list. That separates neighbouring layers, as
    Streaming DiLoCo recommends.
    """
    groups: list[list[int]] = [[] for _ in range(count)]
    for indices in by_sharding(order, shardings):
        nbytes = [0] * count
        for index in sorted(indices, key=lambda i: -params[i].nbytes):
            smallest = nbytes.index(min(nbytes))
            groups[smallest].append(index)
            nbytes[smallest] += params[index].nbytes
    places = {index: place for place, index in enumerate(order)}
    return [sorted(group, key=places.__getitem__) for group in groups]
