"""Sends the shards of DTensors to the ranks that write them, one Span at a time.

A block of the file has one writer and one checksum, but may cover the shards of several ranks. In
round k each rank assembles its k-th Span of a DTensor, and sends its part of the others' k-th.
`layout.spans` keeps these Spans short, and aligns them with the shards of FSDP2, so that little is
sent. The messages use torch's default process group, which exists wherever DTensors do.
"""

import contextlib
from collections.abc import Callable, Iterator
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
from mpitrain.checkpoint.writing.transfers import Messages, TorchTransfer
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.utils.protocols import Group

Source = tuple[Any, int, int]  # a tensor or buffer, and the range of its bytes


class ShardedTensor:
    """This rank's shard of a DTensor, and the ranks that hold each shard."""

    def __init__(self, tensor: Tensor, path: str, boxes: tuple[Box, ...], rank: int) -> None:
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
        """Return the replica of a shard from which `writer` takes it."""
        ranks = self.holders[box]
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
        raw = numpy.empty(span.hi - span.lo, "u1")  # glibc reuses torch's aligned blocks badly
        flat, missing = torch.from_numpy(raw).view(self.local.dtype), []
        for box in self.holders:
            for part, outer, offset in dtensors.overlaps(self.shape, lo, hi, box):
                view = dtensors.view_of(flat, part, outer, offset)
                if box == self.box:
                    view.copy_(self.local[part.slices(box)])
                else:
                    missing.append((self.sender(box, self.rank), view))
        return flat, missing


class Gather:
    """The exchange of one save. All ranks construct it, and enter `sources` once."""

    def __init__(self, comm: Group, task: Job, sources: list[Any]) -> None:
        self._task = task
        self._tensors: dict[int, ShardedTensor] = {}
        paths = {k: entry.path for k, entry in enumerate(task.entries) if entry.held == "shards"}
        if not paths:
            return

        def describe() -> tuple[int, list[Box]]:
            distinct: dict[Box, Box] = {}  # pickle sends an object once
            boxes = (dtensors.shard_box(sources[k], path) for k, path in paths.items())
            return dist.get_rank(), [distinct.setdefault(box, box) for box in boxes]

        torch_ranks, by_rank = zip(*on_all(comm, describe, SaveFailed), strict=True)
        for (k, path), boxes in zip(paths.items(), zip(*by_rank, strict=True), strict=True):
            self._tensors[k] = ShardedTensor(sources[k], path, boxes, comm.rank)
        self._transfer = TorchTransfer(torch_ranks)

    @contextlib.contextmanager
    def sources(self, plain: Callable[[int], Source]) -> Iterator[Callable[[int], Source]]:
        """Extend `save.sources` to DTensors. Ask for each Span once, in order."""
        if not self._tensors:
            yield plain
            return
        spans = self._task.spans()
        rounds = self._rounds()

        def source_of(which: int) -> Source:
            number, lo, hi = spans[which]
            return (next(rounds), 0, hi - lo) if number in self._tensors else plain(which)

        if self._task.mode == "collective" and not self._task.single_writer:
            # MPI-IO makes the ranks wait in another order than the rounds do.
            rounds = iter(list(rounds))
        try:
            yield source_of
        except Exception:
            _exhaust(rounds)  # the others need this rank's shards before they hear of the error
            raise
        _exhaust(rounds)

    def _rounds(self) -> Iterator[Tensor]:
        """Run the rounds, and yield the elements of each Span that this rank writes."""
        every = self._task.every()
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
            self._transfer(sends, receives)
            if flat is not None:
                yield flat


def _exhaust(rounds: Iterator[Tensor]) -> None:
    for _ in rounds:
        pass
