"""Writes one snapshot on all nodes.

Each node has one file in the format of `layout`, with holes (see `blocks`). It holds what is
replicated or rank 0's, and the rows and DTensor blocks of two nodes: its own and those of the node
before it. Only these, and rank 0's documents and buffers, cross the network. A tensor in pieces
counts as replicated: each node writes all of it, from the pieces of its own ranks.

Creating an HDF5 file takes longer than filling it. So the snapshot before the last is overwritten
if its datasets are the same, and documents and rows are padded to keep them so. Nothing is synced:
a load checks every block.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest
from typing import Any

from mpitrain.checkpoint import save
from mpitrain.checkpoint.agree import described, on_root
from mpitrain.checkpoint.contents import per_rank
from mpitrain.checkpoint.contents.state import RankState
from mpitrain.checkpoint.format import divergence
from mpitrain.checkpoint.format.layout import Entry, Span, spans
from mpitrain.checkpoint.format.rawbytes import bytes_of
from mpitrain.checkpoint.snapshots import blocks
from mpitrain.checkpoint.snapshots.blocks import BlockFile, BlockIndex, Offsets, Stream, transfer
from mpitrain.checkpoint.snapshots.snapshot_directory import Name, SnapshotDirectory
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing.gather import Gather
from mpitrain.checkpoint.writing.job import Job
from mpitrain.errors import Diverged, SaveFailed


def ranks_by_node(comm: Any) -> list[list[int]]:
    nodes: dict[int, list[int]] = {}
    for rank, node in enumerate(comm.nodes):
        nodes.setdefault(node, []).append(rank)
    return list(nodes.values())


class Plan:
    """Which Spans this rank writes, sends and receives in snapshots of these entries."""

    def __init__(
        self, comm: Any, nodes: list[list[int]], node: int, entries: tuple[Entry, ...]
    ) -> None:
        task = Job("", "", "", "shared", 0, comm.rank, comm.size, save.BLOCK, entries)
        self.blocks = BlockIndex(task)
        self.offsets: Offsets | None = None  # in this node's files
        self.written: set[str] = set()  # those of them that can be overwritten
        self.divided = task._replace(entries=_only(entries, "pieces"))
        self.divided_spans = _spans_within(nodes, self.divided)
        replicated = spans(_only(entries, "all"), comm.local_size, task.block)
        self.replicated = replicated[comm.local_rank]
        self.task = task._replace(entries=_only(entries, "rows", "shards"))
        every = self.task.every()
        self.own = every[comm.rank]
        before, here, after = nodes[node - 1], nodes[node], nodes[(node + 1) % len(nodes)]
        held = [*replicated, *(every[rank] for rank in {*before, *here})]
        held += [self.divided_spans[rank] for rank in here]
        self.nbytes = sum(span.hi - span.lo for some in held for span in some)
        # A rank receives from one rank in each turn; nodes of equal size need one turn.
        count = max(-(-len(nodes[k - 1]) // len(nodes[k])) for k in range(len(nodes)))
        own_turn, place = divmod(comm.local_rank, len(after))
        senders, nothing = before[comm.local_rank :: len(here)], Stream(comm.rank, [])
        self.turns = [
            (
                Stream(after[place], _cut(self.own)) if turn == own_turn else nothing,
                nothing if sender is None else Stream(sender, _cut(every[sender])),
            )
            for turn, sender in zip_longest(range(count), senders)
            if len(nodes) > 1
        ]


class SnapshotWriter:
    """Writes the snapshots of one Checkpoints object."""

    def __init__(self, comm: Any, directory: SnapshotDirectory) -> None:
        self._comm = comm
        self._directory = directory
        self._nodes = ranks_by_node(comm)
        self.node = next(node for node, ranks in enumerate(self._nodes) if comm.rank in ranks)
        self._plan: Plan | None = None
        self._lengths: dict[str, int] = {}  # of padded datasets

    def write(
        self,
        channel: Any,
        name: Name,
        keep: Name | None,
        agree_on_state: Callable[[], RankState],
        check: Callable[[], None],
    ) -> list[str]:
        """Replace all snapshots but `keep` by `name`; return each node's error, or "". Collective.

        Raises Diverged for a state with NaN, which is not kept.

        check: Runs on rank 0 after all nodes have listed their files, and before they remove any.
        So with the fence in it, no file of a later attempt is removed.
        """
        comm, directory, is_first = self._comm, self._directory, self._comm.local_rank == 0
        old = directory.names() if is_first else []
        state = agree_on_state()  # its first collective tells rank 0 that all nodes have listed
        entries, sources = self._complete(state, check)
        if self._plan is None or self._plan.blocks.entries != entries:
            self._plan = Plan(comm, self._nodes, self.node, entries)
        plan, temporary = self._plan, f".tmp-{name.token}"
        prepared = self._prepare(plan, {*old} - {str(keep)}, temporary, name) if is_first else None
        prepared = comm.all_gather_object(prepared)[self._nodes[self.node][0]]
        error = prepared if isinstance(prepared, str) else ""
        plan.offsets = prepared if isinstance(prepared, Offsets) else plan.offsets
        offsets = None if error else plan.offsets
        with BlockFile(directory.file(temporary), plan.blocks, offsets, state.trained) as file:
            self._fill(channel, plan, sources, file)
        replies = comm.all_gather_object((error or file.error, file.probes.found()))
        errors = [error for error, _ in replies]
        if nan := [*(path for _, paths in replies for path in paths), *state.nan]:
            directory.remove([temporary] if is_first else [])
            raise Diverged(f"step {name.step} holds {divergence.describe(nan)}")
        if is_first:
            error = next(filter(None, (errors[rank] for rank in self._nodes[self.node])), "")
            error = error or self._commit(plan, temporary, name)
            if error:
                directory.remove([temporary])
        errors = comm.all_gather_object(error and f"{os.uname().nodename}: {error}")
        return [errors[ranks[0]] for ranks in self._nodes]

    def _complete(
        self, state: RankState, check: Callable[[], None]
    ) -> tuple[tuple[Entry, ...], list[Any]]:
        """Return the entries and sources of `state`, padded, and with those of rank 0 on all."""
        pairs = list(zip(state.entries, state.sources, strict=True))

        def of_root() -> list[tuple[Entry, bytes]]:
            check()
            return [
                (entry._replace(held="all"), bytes(bytes_of(source, 0, entry.nbytes)))
                if entry.nbytes
                else (entry._replace(held="all"), b"")
                for entry, source in pairs
                if entry.held == "root"
            ]

        pairs = [pair for pair in pairs if pair[0].held != "root"] + on_root(
            self._comm, of_root, SaveFailed
        )
        entries, sources = zip(*(self._padded(*pair) for pair in pairs), strict=True)
        return entries, list(sources)

    def _padded(self, entry: Entry, source: Any) -> tuple[Entry, Any]:
        is_row = entry.path.startswith(per_rank.FOLDER) and isinstance(source, bytes)
        if entry.dtype != "text" and not is_row:
            return entry, source
        unit = max(256, 1 << len(source).bit_length() >> 4)
        nbytes = max(self._lengths.get(entry.path, 0), -(-len(source) // unit) * unit)
        self._lengths[entry.path] = nbytes
        if entry.dtype == "text":
            return entry._replace(itemsize=nbytes), source.ljust(nbytes)
        return entry._replace(shape=(entry.shape[0], nbytes)), source.ljust(nbytes, b"\0")

    def _prepare(
        self, plan: Plan, old: set[str], temporary: str, name: Name
    ) -> Offsets | str | None:
        """Replace the `old` files by one to fill; return its Offsets if it is new, or an error."""
        from mpitrain.checkpoint.format import hdf5

        directory, reused = self._directory, sorted(old & plan.written)[:1]
        plan.written -= old
        try:
            directory.claim()
            directory.remove(old - {*reused})
            if not reused:
                return plan.blocks.create(directory.file(temporary), name.step, plan.nbytes)
            files.rename(directory.file(reused[0]), directory.file(temporary))
            hdf5.set_step(directory.file(temporary), name.step)
        except Exception as error:  # noqa: BLE001 - h5py raises many kinds
            return described(error)
        with BlockFile(directory.file(temporary), plan.blocks, plan.offsets) as file:
            file.clear_sums()  # a load may have added blocks that this snapshot does not overwrite
        return file.error or None

    def _fill(self, channel: Any, plan: Plan, sources: list[Any], file: BlockFile) -> None:
        """Write this rank's Spans and its partner's. It sends from memory: its file may fail."""
        for span in plan.replicated:
            file.write(span, bytes_of(sources[span.entry], span.lo, span.hi))
        self._write_divided(plan, sources, file)
        own = dict(zip(_cut(plan.own), self._own_bytes(plan, sources), strict=True))
        for span, data in own.items():
            file.write(span, data)
        for outgoing, incoming in plan.turns:
            transfer(self._comm, channel, outgoing, own.__getitem__, incoming, file.write)
        file.write_sums()

    def _write_divided(self, plan: Plan, sources: list[Any], file: BlockFile) -> None:
        """Write this rank's share of the tensors in pieces. Collective if there are any."""
        gather = Gather(self._comm, plan.divided, sources, plan.divided_spans)
        with gather.sources() as source_of:
            for which, span in enumerate(plan.divided_spans[self._comm.rank]):
                file.write(span, bytes_of(*source_of(which)))

    def _own_bytes(self, plan: Plan, sources: list[Any]) -> Iterator[memoryview]:
        """Yield the bytes of `_cut(plan.own)`. Collective if there are DTensors."""

        def row(which: int) -> tuple[Any, int, int]:
            entry, lo, hi = plan.own[which]
            return sources[entry], 0, hi - lo

        with Gather(self._comm, plan.task, sources).sources(row) as source_of:
            for which in range(len(plan.own)):
                data = bytes_of(*source_of(which))
                for at in range(0, len(data), blocks.PIECE):
                    yield data[at : at + blocks.PIECE]

    def _commit(self, plan: Plan, temporary: str, name: Name) -> str:
        with BlockFile(self._directory.file(temporary), plan.blocks, plan.offsets) as file:
            file.seal()
        if not file.error:
            try:
                os.rename(file.path, self._directory.file(name))
            except OSError as error:
                return described(error)
            plan.written.add(str(name))
        return file.error


def _only(entries: Sequence[Entry], *held: str) -> tuple[Entry, ...]:
    """Return `entries` with the same numbers, but empty unless they are held in these ways."""
    return tuple(e if e.held in held else e._replace(shape=(0,), held="all") for e in entries)


def _spans_within(nodes: list[list[int]], task: Job) -> list[list[Span]]:
    """Return the Spans of each rank if every node writes all of `task`."""
    by_size = {size: spans(task.entries, size, task.block) for size in set(map(len, nodes))}
    own = {rank: by_size[len(ranks)][k] for ranks in nodes for k, rank in enumerate(ranks)}
    return [own[rank] for rank in range(task.size)]


def _cut(whole: Sequence[Span]) -> list[Span]:
    """Cut Spans so that each fits a message."""
    most = blocks.PIECE
    return [Span(k, at, min(at + most, hi)) for k, lo, hi in whole for at in range(lo, hi, most)]
