"""Checks a snapshot on all nodes, and sends each node the blocks that it needs and lacks.

Ranks may be on other nodes than those that wrote it, and their number and mesh may differ. So
nothing is assumed about who has a block: the checksums in each node's file say it.
"""

import os
import socket
import zlib
from collections.abc import Callable
from typing import Any

import numpy
import torch

from mpitrain.checkpoint.agree import described, on_all, on_root
from mpitrain.checkpoint.contents import communication, dtensors, names
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.format.dtypes import DTYPES
from mpitrain.checkpoint.format.layout import Entry, Span, file_name, quoted
from mpitrain.checkpoint.reading.opening import Index, open_index
from mpitrain.checkpoint.snapshots.blocks import BlockFile, BlockIndex, Offsets, Stream, transfer
from mpitrain.checkpoint.snapshots.snapshot_directory import Name, SnapshotDirectory, parse
from mpitrain.checkpoint.snapshots.snapshot_write import ranks_by_node
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import job
from mpitrain.errors import Damaged, Mismatch, SaveFailed


class NodeFile:
    """One node's file of a snapshot."""

    def __init__(self, path: str) -> None:
        from mpitrain.checkpoint.format import hdf5

        listing = hdf5.index(path)  # in this process: nobody else can have written the file
        self.index = open_index(path, lambda *_: listing)
        self.blocks = BlockIndex(_task_of(self.index))
        (tables_at, nbytes), (sums_at, count) = listing["sealed"][0], listing["sums"]
        self.sums = numpy.fromfile(path, "<u4", count, offset=sums_at)
        tables = numpy.fromfile(path, "u1", nbytes, offset=tables_at).tobytes()
        datasets = numpy.array([piece[-1] for piece in listing["pieces"]], numpy.int64)
        self.offsets = Offsets(datasets, sums_at, listing["seal"], zlib.crc32(tables))

    def verify(self, rank: int, size: int) -> None:
        """Compare this rank's share of the blocks with their checksums. Raises Damaged."""
        numbers = numpy.flatnonzero(self.sums)[rank::size]
        with open(self.index.path, "rb") as file:
            for number, (entry, lo, hi) in zip(numbers, self.blocks.spans(numbers), strict=True):
                offset = int(self.offsets.datasets[entry]) + lo
                (crc,) = bulk.sums_of_file(file.fileno(), offset, hi - lo, self.blocks.block)
                if crc != self.sums[number]:
                    path = self.blocks.entries[entry].path
                    raise Damaged(f"bytes {lo} to {hi} of {path} do not match their checksum")

    def held(self) -> Index:
        """Return an Index without the holes, so that reading one is an error and not zeros."""
        datasets, firsts = {}, self.blocks.firsts
        for entry, stored in enumerate(self.index.datasets.values()):
            held = self.sums[firsts[entry] : firsts[entry + 1]] != 0
            edges = firsts[entry] + numpy.flatnonzero(numpy.diff(held, prepend=False, append=False))
            runs = zip(*map(self.blocks.spans, (edges[::2], edges[1::2] - 1)), strict=True)
            offset = int(self.offsets.datasets[entry])
            pieces = tuple((first.lo, last.hi, 0, offset + first.lo) for first, last in runs)
            datasets[stored.path] = stored._replace(pieces=pieces)
        return self.index._replace(datasets=datasets)


class Snapshot:
    """The copies of one snapshot on all nodes. The constructor and all methods are collective.

    They raise Damaged if a block that is needed is on no node.

    Attributes:
        file_name: Its name as a checkpoint.
        notes: What is remarkable about the copies, in words.
    """

    def __init__(self, comm: Any, channel: Any, directory: SnapshotDirectory, name: Name) -> None:
        self._comm = comm
        self._channel = channel
        self._directory = directory
        self._name = name
        self._nodes = ranks_by_node(comm)
        self.file_name = file_name(name.step)
        self._copy: NodeFile | None = None
        self._files = directory.names()  # listed before the fence, so none is a later attempt's
        problem = None if str(name) in self._files else "missing"
        if problem is None:
            try:
                with comm.announce("a checkpoint"):
                    self._copy = NodeFile(directory.file(name))
                    self._copy.verify(comm.local_rank, comm.local_size)
            except Exception as error:  # noqa: BLE001 - whatever it is, another copy may do
                problem = f"damaged ({described(error)})"
        problems, self._hosts = zip(
            *comm.all_gather_object((problem, socket.gethostname())), strict=True
        )
        sound: list[int] = []
        failed: dict[str, list[int]] = {}
        for ranks in self._nodes:
            if problem := next(filter(None, (problems[rank] for rank in ranks)), None):
                failed.setdefault(problem, []).append(ranks[0])
                self._copy = None if comm.rank in ranks else self._copy
            else:
                sound.append(ranks[0])
        self.notes = [f"{problem} on {self._listed(ranks)}" for problem, ranks in failed.items()]
        if not sound:
            raise Damaged("it is " + ", ".join(self.notes))
        task = comm.broadcast_object(self._copy and self._copy.blocks.task, sound[0])
        self._blocks = BlockIndex(task)
        self._held = self._copy.sums != 0 if self._copy else numpy.zeros(self._blocks.count, bool)

    def fetch(self, parts: Parts, token: str) -> Index:
        """Complete each node's file for loading `parts`, and return its Index.

        Raises:
            SaveFailed: A node cannot store what it lacks.
        """
        comm = self._comm
        directory = self._directory
        missing = on_all(
            comm, lambda: numpy.flatnonzero(self._needed(parts) & ~self._held), Mismatch
        )
        wanted = {
            ranks[0]: numbers
            for ranks in self._nodes
            if len(numbers := numpy.unique(numpy.concatenate([missing[rank] for rank in ranks])))
        }
        if wanted:
            holders = self._holders(wanted)
            final = directory.file(self._name)
            path = final if self._copy else directory.file(f".tmp-{token}")
            try:
                offsets = on_all(comm, lambda: self._prepare(path, wanted), SaveFailed)[comm.rank]
                with BlockFile(path, self._blocks, offsets) as file:
                    self._send(wanted, holders, file)
                    on_all(comm, lambda: _commit(file, final) if offsets else None, SaveFailed)
            finally:
                if comm.rank in wanted and path != final:
                    files.clean_up(path)
            changed = any(ranks[0] in wanted and comm.rank in ranks for ranks in self._nodes)
            on_all(comm, lambda: self._reopen() if changed else None, Damaged)
            senders = numpy.unique(holders[numpy.concatenate(list(wanted.values()))]).tolist()
            self.notes.append(
                f"{self._listed(list(wanted))} got the missing parts from the copies on "
                f"{self._listed(senders)}"
            )
        assert self._copy is not None
        return self._copy.held()

    def save(self, directory: Any, check: Callable[[str], None]) -> job.Job:
        """Write it into the shared `directory`, through rank 0. check: see `job.publish`."""
        comm = self._comm
        blocks = self._blocks
        step = self._name.step
        wanted = {0: comm.broadcast_object(numpy.flatnonzero(~self._held))}
        holders = self._holders(wanted)
        temporary = on_root(comm, lambda: directory.temporary(step), SaveFailed)
        task = blocks.task._replace(
            directory=directory.path, temporary=temporary, name=self.file_name
        )
        nbytes = sum(entry.nbytes for entry in blocks.entries)

        def commit() -> None:
            _seal(file, durable=True)
            job.publish(task, check)

        try:
            offsets = on_root(comm, lambda: blocks.create(task.path, step, nbytes), SaveFailed)
            with BlockFile(task.path, blocks, None if comm.rank else offsets) as file:
                self._send(
                    wanted, holders, file, () if comm.rank else numpy.flatnonzero(self._held)
                )
                on_root(comm, commit, SaveFailed)
        finally:
            if comm.rank == 0:
                files.clean_up(task.path)
        return task

    def _needed(self, parts: Parts) -> Any:
        """Return a mask of the blocks that this rank reads; whole datasets count for one a node."""
        model = parts.model
        state = names.model_state(model) if dtensors.is_sharded(model) else {}
        sharded = {quoted(name): x for name, x in state.items() if dtensors.is_dtensor(x)}
        needed = numpy.zeros(self._blocks.count, bool)
        for number, entry in enumerate(self._blocks.entries):
            part = entry.path.split("/")[1]
            if part in ("model", "optimizer") and part not in parts.given:
                continue
            lo, hi = self._needed_bytes(entry, sharded)
            if lo < hi:
                numbers = self._blocks.numbers(Span(number, lo, hi))
                needed[numbers.start : numbers.stop] = True
        return needed

    def _needed_bytes(self, entry: Entry, sharded: dict[str, Any]) -> tuple[int, int]:
        """Return the start and the end of this rank's bytes of a dataset.

        That is its row, or the range that holds its shard. A dataset that every rank reads whole
        is fetched by the first rank of each node. sharded: The model's DTensors, by quoted name.
        """
        comm = self._comm
        saved_size = self._blocks.task.size
        is_averaged = entry.path.startswith(communication.FOLDER) and comm.size != saved_size
        if entry.held == "rows" and not is_averaged:
            start = (comm.rank % saved_size) * entry.row_nbytes
            return start, start + entry.row_nbytes
        name = _find_tensor_name(entry.path)
        if name in sharded and tuple(sharded[name].shape) == entry.shape:
            tensor = sharded[name]
            bounds = dtensors.shard_box(tensor, repr(name)).bounds(dtensors.shape_of(tensor))
            return bounds.start * entry.itemsize, bounds.stop * entry.itemsize
        if comm.local_rank == 0:
            return 0, entry.nbytes
        return 0, 0

    def _holders(self, wanted: dict[int, Any]) -> Any:
        """Return a rank that can send each block, or -1 for one that nobody wants."""
        comm = self._comm
        holders = numpy.where(self._held & (comm.local_rank == 0), comm.rank, -1).astype("int32")
        if comm.size > 1:
            comm.all_reduce(torch.from_numpy(holders), "max")
        for numbers in wanted.values():
            if missing := self._blocks.spans(numbers[holders[numbers] < 0][:1]):
                lost = f"a part of {self._blocks.entries[missing[0].entry].path} is on no node"
                raise Damaged("; ".join([lost, *(f"it is {note}" for note in self.notes)]))
        return holders

    def _prepare(self, path: str, wanted: dict[int, Any]) -> Offsets | None:
        """Return the Offsets of the file into which this rank receives, if it does."""
        if self._comm.rank not in wanted:
            return None
        if self._copy is not None:
            return self._copy.offsets
        directory = self._directory
        step = self._name.step
        directory.claim()
        older = [name for name in map(parse, self._files) if name is not None and name.step < step]
        directory.remove({*self._files} - {str(max(older, default=None))})
        nbytes = sum(hi - lo for _, lo, hi in self._blocks.spans(wanted[self._comm.rank]))
        return self._blocks.create(path, step, nbytes)

    def _send(self, wanted: dict[int, Any], holders: Any, target: BlockFile, own: Any = ()) -> None:
        """Write into each rank's `target` the blocks that it wants of others, and its `own`."""
        comm = self._comm
        blocks = self._blocks
        nothing = numpy.empty(0, int)

        def between(sender: int, receiver: int) -> list[Span]:
            numbers = wanted.get(receiver, nothing)
            return blocks.spans(numbers[holders[numbers] == sender])

        def check() -> None:
            if source.error or target.error:
                raise SaveFailed(source.error or target.error)

        # Ranks at the same distance form pairs in which nobody sends or receives twice.
        distances = {
            (receiver - sender) % comm.size
            for receiver, numbers in wanted.items()
            for sender in numpy.unique(holders[numbers]).tolist()
        }
        offsets = self._copy.offsets if self._copy and comm.local_rank == 0 else None
        with BlockFile(self._directory.file(self._name), blocks, offsets) as source:
            with comm.announce("a checkpoint"):
                for span in blocks.spans(own):
                    target.write(span, source.read(span))
            for distance in sorted(distances):
                to = (comm.rank + distance) % comm.size
                sender = (comm.rank - distance) % comm.size
                outgoing = Stream(to, between(comm.rank, to))
                incoming = Stream(sender, between(sender, comm.rank))
                transfer(comm, self._channel, outgoing, source.read, incoming, target.write)
        on_all(comm, check, SaveFailed)

    def _reopen(self) -> None:
        self._copy = NodeFile(self._directory.file(self._name))
        self._held = self._copy.sums != 0

    def _listed(self, ranks: list[int]) -> str:
        hosts = [f"{self._hosts[rank]} (rank {rank})" for rank in ranks]
        return ", ".join(hosts[:3]) + f" and {len(hosts) - 3} more" * (len(hosts) > 3)


def _seal(file: BlockFile, durable: bool = False) -> None:
    file.write_sums()
    file.seal(durable)
    if file.error:
        raise SaveFailed(file.error)


def _commit(file: BlockFile, final: str) -> None:
    _seal(file)
    os.rename(file.path, final)


def _task_of(index: Index) -> job.Job:
    """Return the Job that writes a file with the datasets of `index`."""
    entries = tuple(
        Entry(
            stored.path,
            stored.dtype,
            stored.shape,
            stored.nbytes if stored.dtype == "text" else DTYPES[stored.dtype][0],
            "all" if stored.nbytes == stored.row_nbytes else "rows",
        )
        for stored in index.datasets.values()
    )
    return job.Job("", "", "", "shared", index.step, 0, index.world_size, index.block, entries)


def _find_tensor_name(path: str) -> str | None:
    """Return NAME of the path /model/NAME or /optimizer/NAME/SLOT; None for any other."""
    match path.split("/"):
        case [_, "model", name] | [_, "optimizer", name, _]:
            return name
    return None
