"""Sends shards of DTensors, and pieces of tensors, to the ranks that write them, a Span at a time.

A block of the file has one writer and one checksum, but may cover the shards of several ranks. In
round k each rank assembles its k-th Span of such a tensor, and sends its part of the others' k-th.
`layout.spans` keeps these Spans short, and aligns them with the shards of FSDP2, so that little is
sent. A writer takes pieces from the ranks of its own node, so they do not cross the network.

The messages use torch's default process group, which exists wherever DTensors do. Without DTensors
a Communicator sends them itself.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any

import numpy
import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain.checkpoint.agree import on_all
from mpitrain.checkpoint.contents import dtensors
from mpitrain.checkpoint.contents.dtensors import Box
from mpitrain.checkpoint.format.layout import Span
from mpitrain.checkpoint.writing.job import Job
from mpitrain.checkpoint.writing.transfers import Messages, TorchTransfer, over_channel
from mpitrain.comm.process_group import ProcessGroupComm
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.utils.pieces import TensorPiece

Source = tuple[Any, int, int]  # a tensor or buffer, and the range of its bytes
SourceOf = Callable[[int], Source]  # by the number of a Span among this rank's
Transfer = Callable[[Messages, Messages], None]  # takes the sends and the receives of a round


class ShardedTensor:
    """This rank's shard of a DTensor, and the ranks that hold each shard."""

    def __init__(
        self, tensor: Tensor, path: str, boxes: Sequence[Box], rank: int, nodes: Sequence[int] = ()
    ) -> None:
        self.nodes = nodes or [0] * len(boxes)
        self.local = dtensors.local_tensor(tensor)
        self.shape = dtensors.shape_of(tensor)
        self.box, self.rank = boxes[rank], rank
        self.bounds = self.box.bounds(self.shape)
        self.holders: dict[Box, list[int]] = {}
        for holder, box in enumerate(boxes):
            self.holders.setdefault(box, []).append(holder)
        held = sum(box.numel for box in self.holders)
        if held != tensor.numel():
            raise UsageError(
                f"{path} has {tensor.numel()} elements, and the shards on the {len(boxes)} ranks "
                f"that save it have {held}; give Checkpoints a comm with all ranks of its mesh"
            )

    def sender(self, box: Box, writer: int) -> int:
        """Return the replica of a shard from which `writer` takes it, if possible on its node."""
        ranks = self.holders[box]
        ranks = [rank for rank in ranks if self.nodes[rank] == self.nodes[writer]] or ranks
        return writer if writer in ranks else ranks[writer % len(ranks)]

    def elements(self, span: Span) -> tuple[int, int]:
        return span.lo // self.local.element_size(), span.hi // self.local.element_size()

    def outgoing(self, span: Span, writer: int) -> list[Tensor]:
        """Return the parts of another rank's Span that this rank sends."""
        lo, hi = self.elements(span)
        apart = hi <= self.bounds.start or self.bounds.stop <= lo
        if apart or self.sender(self.box, writer) != self.rank:
            return []
        parts = dtensors.overlaps(self.shape, lo, hi, self.box)
        return [self.local[part.slices(self.box)] for part, _, _ in parts]

    def incoming(self, span: Span) -> tuple[Tensor, Messages]:
        """Return the elements of this rank's Span, and (sender, view) of those still missing."""
        lo, hi = self.elements(span)
        own = self.bounds
        contiguous = len(own) == self.box.numel and self.local.is_contiguous()
        if contiguous and lo in own and hi - 1 in own:
            return self.local.as_strided((len(own),), (1,))[lo - own.start : hi - own.start], []
        flat, missing = _empty(span, self.local.dtype), []
        for box in self.holders:
            for part, outer, offset in dtensors.overlaps(self.shape, lo, hi, box):
                view = dtensors.view_of(flat, part, outer, offset)
                if box == self.box:
                    view.copy_(self.local[part.slices(box)])
                else:
                    missing.append((self.sender(box, self.rank), view))
        return flat, missing


class DividedTensor:
    """This rank's `TensorPiece`, and the ranks from which each node takes the whole tensor.

    held: The elements that each rank holds.
    """

    def __init__(
        self, piece: TensorPiece, path: str, held: Sequence[range], nodes: Sequence[int], rank: int
    ) -> None:
        self.values, self.own = piece.values.detach(), held[rank]
        self.rank, self.nodes = rank, nodes
        count = piece.shape.numel()
        by_node: dict[int, dict[int, range]] = {}
        for holder, elements in enumerate(held):
            by_node.setdefault(nodes[holder], {})[holder] = elements
        self.senders = {node: _cover(pieces, count) for node, pieces in by_node.items()}
        if not all(self.senders.values()):  # the nodes of the comm are not those of the method
            of_all = _cover(dict(enumerate(held)), count)
            if count and not of_all:
                raise UsageError(
                    f"{path} is divided among the ranks of a node, and the {len(held)} ranks that "
                    "save it lack some of its pieces; give Checkpoints a comm with all ranks"
                )
            self.senders = {node: own or of_all for node, own in self.senders.items()}

    def outgoing(self, span: Span, writer: int) -> list[Tensor]:
        """Return the part of another rank's Span that this rank sends, if there is one."""
        offered = self.senders[self.nodes[writer]].get(self.rank, range(0))
        part = _intersection(offered, self._elements(span))
        return [_slice(self.values, self.own, part)] if part else []

    def incoming(self, span: Span) -> tuple[Tensor, Messages]:
        """Return the elements of this rank's Span, and (sender, view) of those still missing."""
        wanted = self._elements(span)
        offers = self.senders[self.nodes[self.rank]]
        parts = {sender: _intersection(offered, wanted) for sender, offered in offers.items()}
        if parts.get(self.rank) == wanted:
            return _slice(self.values, self.own, wanted), []
        flat, missing = _empty(span, self.values.dtype), []
        for sender, part in parts.items():
            if part and sender == self.rank:
                _slice(flat, wanted, part).copy_(_slice(self.values, self.own, part))
            elif part:
                missing.append((sender, _slice(flat, wanted, part)))
        return flat, missing

    def _elements(self, span: Span) -> range:
        return range(span.lo // self.values.element_size(), span.hi // self.values.element_size())


def _no_plain_source(which: int) -> Source:
    raise LookupError(f"Span {which} is neither of a DTensor nor of pieces")


class Gather:
    """The exchange of one save. All ranks construct it, and enter `sources` once.

    every: The Spans of each rank, if they are not those of `task`.
    """

    def __init__(
        self, comm: Any, task: Job, sources: list[Any], every: list[list[Span]] | None = None
    ) -> None:
        self._comm, self._task, self._every = comm, task, every
        self._tensors: dict[int, ShardedTensor | DividedTensor] = {}
        self._over_torch: TorchTransfer | None = None
        sharded = {k: entry.path for k, entry in enumerate(task.entries) if entry.held == "shards"}
        divided = {k: entry.path for k, entry in enumerate(task.entries) if entry.held == "pieces"}
        # Whether `sources` may communicate in a thread other than the caller's.
        self.is_thread_safe = not divided or comm.thread_safe
        if not (sharded or divided):
            return
        needs_torch = bool(sharded) or isinstance(comm, ProcessGroupComm)

        def describe() -> tuple[int | None, int, list[Box], list[range]]:
            distinct: dict[Any, Any] = {}  # pickle sends an object once
            boxes = [dtensors.shard_box(sources[k], path) for k, path in sharded.items()]
            held = [_elements_of(sources[k]) for k in divided]
            boxes, held = ([distinct.setdefault(x, x) for x in each] for each in (boxes, held))
            return dist.get_rank() if needs_torch else None, comm.node, boxes, held

        torch_ranks, nodes, boxes, held = zip(*on_all(comm, describe, SaveFailed), strict=True)
        for (k, path), by_rank in zip(sharded.items(), zip(*boxes, strict=True), strict=True):
            self._tensors[k] = ShardedTensor(sources[k], path, by_rank, comm.rank, nodes)
        for (k, path), by_rank in zip(divided.items(), zip(*held, strict=True), strict=True):
            self._tensors[k] = DividedTensor(sources[k], path, by_rank, nodes, comm.rank)
        if needs_torch:
            self._over_torch = TorchTransfer(torch_ranks)

    @contextlib.contextmanager
    def sources(self, plain: SourceOf = _no_plain_source) -> Iterator[SourceOf]:
        """Extend the `plain` sources to DTensors and pieces. Ask for each Span once, in order."""
        if not self._tensors:
            yield plain
            return
        every = self._every or self._task.every()

        def source_of(which: int) -> Source:
            number, lo, hi = every[self._task.rank][which]
            return (next(rounds), 0, hi - lo) if number in self._tensors else plain(which)

        with self._open_transfer() as transfer:
            rounds = self._rounds(every, transfer)
            if self._task.mode == "collective" and not self._task.single_writer:
                # MPI-IO makes the ranks wait in another order than the rounds do.
                rounds = iter(list(rounds))
            try:
                yield source_of
            except Exception:
                _exhaust(rounds)  # the others need this rank's shards before they hear of the error
                raise
            _exhaust(rounds)

    @contextlib.contextmanager
    def _open_transfer(self) -> Iterator[Transfer]:
        comm = self._comm
        if self._over_torch is not None:
            yield self._over_torch
        elif comm.size == 1:
            yield lambda sends, receives: None
        else:
            channel = comm.lane("checkpoint")
            try:
                yield partial(over_channel, channel, comm.size)
            finally:
                comm.retire(channel, lambda: None)

    def _rounds(self, every: list[list[Span]], transfer: Transfer) -> Iterator[Tensor]:
        """Run the rounds, and yield the elements of each Span that this rank writes."""
        queues = [[span for span in own if span.entry in self._tensors] for own in every]
        for wanted in zip_longest(*queues):
            flat = None
            sends: Messages = []
            receives: Messages = []
            for writer, span in enumerate(wanted):
                if span is None:
                    continue
                tensor = self._tensors[span.entry]
                if writer == self._task.rank:
                    flat, receives = tensor.incoming(span)
                else:
                    sends += [(writer, part) for part in tensor.outgoing(span, writer)]
            transfer(sends, receives)
            if flat is not None:
                yield flat


def _exhaust(rounds: Iterator[Tensor]) -> None:
    for _ in rounds:
        pass


def _empty(span: Span, dtype: torch.dtype) -> Tensor:
    raw = numpy.empty(span.hi - span.lo, "u1")  # glibc reuses torch's aligned blocks badly
    return torch.from_numpy(raw).view(dtype)


def _elements_of(piece: TensorPiece) -> range:
    return range(piece.start, piece.start + piece.values.numel())


def _intersection(first: range, second: range) -> range:
    return range(max(first.start, second.start), min(first.stop, second.stop))


def _slice(flat: Tensor, held: range, part: range) -> Tensor:
    """Return the view of the elements `part` in `flat`, which has the elements `held`."""
    return flat[part.start - held.start : part.stop - held.start]


def _cover(held: dict[int, range], count: int) -> dict[int, range]:
    """Return, by rank, parts of `held` that make up `count` elements once; {} if there are none."""
    parts, end = {}, 0
    for rank, elements in sorted(held.items(), key=lambda item: item[1].start):
        if end in elements:
            parts[rank] = range(end, elements.stop)
            end = elements.stop
    return parts if end == count else {}
