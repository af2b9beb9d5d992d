"""Checkpoint files that hold only some of their blocks, and the transfer of blocks between ranks.

Such a file has the datasets of a whole checkpoint. A block that it lacks is a hole, and has the
checksum 0. One real block in 2**32 has that checksum too, and so counts as lost.
"""

import contextlib
import os
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy
import torch

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.format.layout import Span, block_of, first_blocks
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import job

PIECE = 1 << 23  # the most bytes of one message; a multiple of the block size


class Offsets(NamedTuple):
    """Where the parts of a file are."""

    datasets: Any  # an int64 array
    sums: int
    seal: int
    tables_crc: int  # of what the seal covers before the checksums


class BlockIndex:
    """Numbers the blocks of the checkpoint that `task` describes."""

    def __init__(self, task: job.Job) -> None:
        self.task, self.entries, self.block = task, task.entries, task.block
        firsts, self.count = first_blocks(task.entries, task.block)
        self.firsts = [*firsts, self.count]
        self._row_nbytes = [entry.row_nbytes for entry in task.entries]

    def numbers(self, span: Span) -> range:
        """Return the blocks that cover `span`."""
        first, row_nbytes = self.firsts[span.entry], self._row_nbytes[span.entry]
        lo, last = (block_of(first, row_nbytes, at, self.block) for at in (span.lo, span.hi - 1))
        return range(lo, last + 1)

    def spans(self, numbers: Any) -> list[Span]:
        """Return the Span of each of these blocks."""
        found, entries = [], numpy.searchsorted(self.firsts, numbers, "right") - 1
        for number, entry in zip(map(int, numbers), map(int, entries), strict=True):
            row_nbytes = self._row_nbytes[entry]
            row, within = divmod(number - self.firsts[entry], -(-row_nbytes // self.block))
            lo = row * row_nbytes + within * self.block
            found.append(Span(entry, lo, min(lo + self.block, (row + 1) * row_nbytes)))
        return found

    def create(self, path: str, step: int, nbytes: int) -> Offsets:
        """Create a file without any block, if there is space for `nbytes` of them."""
        from mpitrain.checkpoint.format import hdf5

        needed = nbytes + 4 * self.count + (len(self.entries) << 12) + (1 << 16)
        if needed > (free := files.free_bytes(os.path.dirname(path))):
            raise OSError(None, f"{needed} bytes are needed and {free} are free", path)
        rows, _ = job.tensor_rows(self.task)
        attributes = job.attributes(self.task._replace(step=step), 0)
        made = hdf5.create(path, self.entries, attributes, (rows, (), self.count))
        datasets = numpy.array(made["offsets"], numpy.int64)
        return Offsets(datasets, made["sums_at"], made["seal_at"], zlib.crc32(made["sealed"]))


class BlockFile:
    """Reads and writes the blocks of one file; a context manager.

    A rank must go on with a transfer whatever happens to its file. So `read` and `write` do not
    raise: `error` describes the first failure, after which they do nothing. Without `offsets` they
    do nothing from the start. `probes` see what is written, of the entries below `trained`.
    """

    def __init__(
        self, path: str, blocks: BlockIndex, offsets: Offsets | None, trained: Sequence[str] = ()
    ) -> None:
        self.probes = job.Probes(blocks.entries, trained)
        self.path, self.blocks, self.offsets, self.error = path, blocks, offsets, ""
        self._sums: list[tuple[int, list[int]]] = []  # first block, checksums; not yet written
        self._descriptor = -1

    def __enter__(self) -> BlockFile:
        if self.offsets is not None:
            with self._recording():
                self._descriptor = os.open(self.path, os.O_RDWR | os.O_NOFOLLOW)
        return self

    def __exit__(self, *_: object) -> None:
        if self._descriptor >= 0:
            with self._recording():
                os.close(self._descriptor)

    def read(self, span: Span) -> memoryview:
        data = memoryview(bytearray(span.hi - span.lo))
        if self.offsets is not None and not self.error:
            with self._recording():
                files.read_at(self._descriptor, data, self.offsets.datasets[span.entry] + span.lo)
        return data

    def write(self, span: Span, data: memoryview) -> None:
        """Write whole blocks. They count as held after `write_sums`."""
        if self.offsets is not None and not self.error:
            with self._recording():
                sums = bulk.sums(data, self.blocks.block, probe=self.probes[span.entry])
                files.write_at(self._descriptor, data, self.offsets.datasets[span.entry] + span.lo)
                self._sums.append((self.blocks.numbers(span).start, sums))

    def write_sums(self) -> None:
        """Write the checksums of this rank's blocks. The file is invalid until `seal`."""
        if self.offsets is not None and not self.error:
            with self._recording():
                for first, sums in self._sums:
                    data = numpy.array(sums, "<u4").tobytes()
                    files.write_at(self._descriptor, data, self.offsets.sums + 4 * first)

    def clear_sums(self) -> None:
        """Mark every block as a hole."""
        if self.offsets is not None and not self.error:
            with self._recording():
                files.write_at(self._descriptor, bytes(4 * self.blocks.count), self.offsets.sums)

    def seal(self, durable: bool = False) -> None:
        """Make the file valid, once all ranks have written their checksums."""
        if self.offsets is not None and not self.error:
            with self._recording():
                table = bytearray(4 * self.blocks.count)
                files.read_at(self._descriptor, table, self.offsets.sums)
                seal = zlib.crc32(table, self.offsets.tables_crc).to_bytes(4, "little")
                files.write_at(self._descriptor, seal, self.offsets.seal)
                if durable:
                    files.sync(self._descriptor)

    @contextlib.contextmanager
    def _recording(self) -> Iterator[None]:
        try:
            yield
        except (OSError, EOFError) as error:
            self.error = self.error or described(error)


class Stream(NamedTuple):
    """What a rank sends to one peer, or receives from it."""

    peer: int
    spans: Sequence[Span]  # each of at most PIECE bytes


def transfer(
    comm: Any,
    channel: Any,
    outgoing: Stream,
    read: Callable[[Span], memoryview],
    incoming: Stream,
    write: Callable[[Span, memoryview], None],
) -> None:
    """Send and receive Spans, at most PIECE bytes at a time. Collective."""
    sends, receives = _messages(outgoing.spans), _messages(incoming.spans)
    longest = max((message[-1][2] for message in sends), default=0)
    rounds, nbytes = comm.all_reduce(torch.tensor([len(sends), longest], device="cpu"), "max")
    buffer = torch.empty(2 * int(nbytes), dtype=torch.uint8, device="cpu")
    sent, received = (half.numpy().data for half in buffer.view(2, int(nbytes)))
    for number in range(int(rounds)):
        send, receive = (each[number] if number < len(each) else [] for each in (sends, receives))
        for span, lo, hi in send:
            sent[lo:hi] = read(span)
        to, source = outgoing.peer if send else comm.rank, incoming.peer if receive else comm.rank
        channel.swap(buffer, to, source, what="snapshot").wait(block=True)
        for span, lo, hi in receive:
            write(span, received[lo:hi])


def _messages(spans: Sequence[Span]) -> list[list[tuple[Span, int, int]]]:
    """Pack Spans into messages; return each Span with its bytes in its message."""
    messages: list[list[tuple[Span, int, int]]] = []
    at = PIECE
    for span in spans:
        nbytes = span.hi - span.lo
        if at + nbytes > PIECE:
            messages.append([])
            at = 0
        messages[-1].append((span, at, at + nbytes))
        at += nbytes
    return messages
