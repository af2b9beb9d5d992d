"""Together: all ranks of a run as threads of this process, without MPI.

    results = together.run(4, program)     # program(comm) on every rank

The Communicator is one in miniature, with what an optimizer needs: `mpitrain compare` tries methods
on 32 ranks with it, and so do tests. What ranks reduce is reduced once, in the order of ranks, when
the last has submitted it: so the results are the same in every run. Ranks that submit different
things, or that leave others waiting, are an error and no hang. A rank whose program has returned
does for the others what a process does before it ends. For speed there are real ranks.
"""

from __future__ import annotations

import contextlib
import copy
import threading
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import torch

from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm.meeting import Meeting, Work
from mpitrain.comm.turns import Turns
from mpitrain.errors import Timeout
from mpitrain.executors.engine.control import Control
from mpitrain.runtime.exit_hooks import thread_as_rank

SECONDS = 60  # until a wait for another rank is given up


class Lane:
    """An order of collectives, for flat tensors."""

    def __init__(self, comm: Comm, name: str) -> None:
        self.comm, self.name, self.place = comm, name, 0
        self.log: list[str | None] = []
        self.waited, self.lane = 0.0, self

    def _submit(
        self,
        verb: str,
        flat: torch.Tensor,
        combine: Callable[[Sequence[Any]], None],
        what: str | None,
    ) -> Work:
        self.log.append(what)
        self.comm.sent.append((what, flat.nbytes))
        self.place += 1
        work = self.comm.meeting.submit(
            (self.name, self.place),
            self.comm.rank,
            (verb, flat.numel(), flat.dtype, what),
            flat,
            combine,
        )
        work.value = flat
        return work

    def bind(self, collective: str, flat: torch.Tensor, *_: Any, **options: Any) -> Any:
        """Return what has `start`, which makes the same call again and again."""
        return SimpleNamespace(start=lambda: getattr(self, collective)(flat, **options))

    def all_reduce(
        self, flat: torch.Tensor, op: str = "mean", algorithm: str = "auto", what: str | None = None
    ) -> Work:
        """Combine `flat` over the ranks, in place."""

        def combine(spans: Sequence[torch.Tensor]) -> None:
            stack = torch.stack(list(spans))
            result = {
                "mean": lambda: stack.sum(0) / len(spans),
                "sum": lambda: stack.sum(0),
                "max": lambda: stack.abs().amax(0),
            }[op]()
            for span in spans:
                span.copy_(result)

        return self._submit(f"all_reduce {op}", flat, combine, what)

    def reduce_scatter(
        self,
        flat: torch.Tensor,
        op: str = "mean",
        algorithm: str = "auto",
        what: str | None = None,
        bounds: Any = None,
    ) -> Work:
        """Leave the mean of this rank's chunk in `flat`, and nothing of use elsewhere."""
        cuts = bounds or chunk_bounds(flat.numel(), self.comm.size)

        def combine(spans: Sequence[torch.Tensor]) -> None:
            mean = torch.stack(list(spans)).sum(0) / len(spans)
            for span, lo, hi in zip(spans, cuts, cuts[1:], strict=False):
                span.fill_(float("nan"))
                span[lo:hi] = mean[lo:hi]

        return self._submit(f"reduce_scatter {cuts}", flat, combine, what)

    def all_gather(
        self,
        flat: torch.Tensor,
        algorithm: str = "auto",
        what: str | None = None,
        bounds: Any = None,
    ) -> Work:
        """Fill `flat` from every rank's chunk of it."""
        cuts = bounds or chunk_bounds(flat.numel(), self.comm.size)

        def combine(spans: Sequence[torch.Tensor]) -> None:
            whole = torch.cat(
                [span[lo:hi] for span, lo, hi in zip(spans, cuts, cuts[1:], strict=False)]
            )
            for span in spans:
                span.copy_(whole)

        return self._submit(f"all_gather {cuts}", flat, combine, what)

    def all_to_all(self, flat: torch.Tensor, what: str | None = None) -> Work:
        """Return a Work whose result has in block r what rank r has for this rank."""
        out = torch.empty_like(flat)

        def combine(pairs: Sequence[Any]) -> None:
            size = len(pairs)
            for rank, (_, target) in enumerate(pairs):
                torch.cat([source.view(size, -1)[rank] for source, _ in pairs], out=target)

        self.log.append(what)
        self.comm.sent.append((what, flat.nbytes))
        self.place += 1
        work = self.comm.meeting.submit(
            (self.name, self.place),
            self.comm.rank,
            ("all_to_all", flat.numel(), flat.dtype, what),
            (flat, out),
            combine,
        )
        work.value = out
        return work

    def swap(
        self, flat: torch.Tensor, to: int, source: int | None = None, what: str | None = None
    ) -> Work:
        """Send the first half of `flat` to rank `to`, and fill the second from rank `source`."""

        def combine(calls: Sequence[Any]) -> None:
            halves = [flat.view(2, -1) for flat, _, _ in calls]
            for rank, (_, _, source) in enumerate(calls):
                assert calls[source][1] == rank or source == rank, (
                    f"{what}: {source} sends to {calls[source][1]}"
                )
                if calls[source][1] == rank:
                    halves[rank][1] = halves[source][0]

        self.log.append(what)
        self.comm.sent.append((what, flat.nbytes // 2))
        self.place += 1
        work = self.comm.meeting.submit(
            (self.name, self.place),
            self.comm.rank,
            ("swap", flat.numel(), flat.dtype, what),
            (flat, to, to if source is None else source),
            combine,
        )
        work.value = flat[flat.numel() // 2 :]
        return work

    def broadcast(
        self, flat: torch.Tensor, root: int = 0, algorithm: str = "auto", what: str | None = None
    ) -> Work:
        """Overwrite `flat` with that of rank `root`."""

        def combine(spans: Sequence[torch.Tensor]) -> None:
            for span in spans:
                span.copy_(spans[root])

        return self._submit(f"broadcast from {root}", flat, combine, what)


class Words(Lane):
    """The lane of the control word, an array of integers."""

    def all_reduce(
        self, flat: Any, op: str = "max", algorithm: str = "auto", what: str | None = None
    ) -> Work:
        """Take the largest of each."""

        def combine(words: Sequence[torch.Tensor]) -> None:
            largest = torch.stack(list(words)).amax(0)
            for word in words:
                word.copy_(largest)

        return self._submit("all_reduce max", torch.from_numpy(flat), combine, what)


class Wishless(Control):
    """The control word of ranks that try no layout of buckets but the first."""

    timed = False

    def wish(self, key: int, value: int) -> None:
        """Leave it."""


class Comm:
    """One rank's Communicator."""

    def __init__(self, meeting: Meeting, rank: int, nodes: Sequence[int] = ()) -> None:
        self.meeting, self.rank, self.size = meeting, rank, meeting.size
        self.nodes = tuple(nodes or [0] * self.size)
        self.node, self.node_count = self.nodes[rank], len(set(self.nodes))
        self.local_size = self.nodes.count(self.node)
        self.splits = 0
        self.parts: list[Comm] = []  # what `split` has returned
        self.timeout = meeting.seconds
        self.lanes = 0
        self.sent: list[tuple[str | None, int]] = []  # (what, bytes) of every call in any lane
        self.debug = False
        self.objects = Lane(self, "objects")
        self.control = Wishless(Words(self, "control"), [])

    def announce(self, what: str) -> Any:
        """Nobody's deadline is to be put off."""
        return contextlib.nullcontext()

    def note_step(self, step: int, saved: bool = False) -> None:
        """There is no status page."""

    def retire(self, lane: Lane, finish: Callable[[], None]) -> None:
        """Call `finish`; a lane costs nothing."""
        finish()

    def chosen(self, collective: str, nbytes: int) -> str:
        """Return the algorithm of a collective: there is none."""
        return "threads"

    def lane(self, name: str) -> Lane:
        """Return a new lane. Collective."""
        self.lanes += 1
        return Lane(self, f"{name} {self.lanes}")

    def split(self, color: int) -> Comm:
        """Return the Communicator of the ranks with the same `color`. Collective."""
        colors = self.all_gather_object(color)
        members = [rank for rank, other in enumerate(colors) if other == color]
        self.splits += 1
        self.parts.append(
            Comm(
                self.meeting.group((self.splits, color), len(members)),
                members.index(self.rank),
                [self.nodes[rank] for rank in members],
            )
        )
        return self.parts[-1]

    def leave(self) -> None:
        """This rank's program has ended: who waits for it from now on is told so."""
        self.meeting.leave(self.rank)
        for part in self.parts:
            part.leave()

    def all_reduce(self, x: torch.Tensor, op: str = "sum") -> torch.Tensor:
        """Combine `x` over the ranks, in place."""
        self.objects.all_reduce(x.view(-1), op, what="verb").wait()
        return x

    def broadcast(self, flat: torch.Tensor, root: int = 0) -> None:
        """Overwrite `flat` with that of rank `root`."""
        self.objects.broadcast(flat, root, what="verb").wait()

    def all_gather_v(self, x: torch.Tensor) -> torch.Tensor:
        """Return every rank's `x`, joined."""
        return torch.cat([part.to(x.dtype) for part in self.all_gather_object(x)])

    def all_gather_object(self, o: Any) -> list[Any]:
        """Return the list of every rank's `o`, copied."""
        self.objects.place += 1
        boxes: list[Any] = []

        def combine(pairs: Sequence[Any]) -> None:
            for _, box in pairs:
                box.extend(copy.deepcopy([one for one, _ in pairs]))

        self.meeting.submit(
            ("objects", self.objects.place), self.rank, "object", (o, boxes), combine
        ).wait()
        return boxes

    def broadcast_object(self, o: Any, root: int = 0) -> Any:
        """Return rank `root`'s `o`."""
        return self.all_gather_object(o)[root]


def run(
    size: int,
    program: Callable[[Comm], Any],
    lazy: bool = False,
    nodes: Sequence[int] = (),
    seconds: int = SECONDS,
    turns: bool = False,
) -> list[Any]:
    """Return [program(comm) of every rank]; raise what the first rank has raised, if any.

    nodes: the node of each rank; all on one if left out. seconds: until a wait is given up.
    turns: let one rank compute at a time, which is faster for small models; for programs that wait
    for nothing but collectives.
    """
    queue = Turns(size) if turns else None
    meeting = Meeting(size, lazy, seconds, queue)
    results: list[Any] = [None] * size
    errors: dict[int, BaseException] = {}

    def main(rank: int) -> None:
        torch.set_num_threads(1)  # of this thread: else each rank would take all cores
        comm = Comm(meeting, rank, nodes)
        if queue:
            queue.take(rank)
        try:
            with thread_as_rank():
                results[rank] = program(comm)
            comm.leave()
        except BaseException as error:
            errors[rank] = error
            meeting.end()
        finally:
            if queue:
                queue.give()

    threads = [threading.Thread(target=main, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[min(errors, key=lambda rank: isinstance(errors[rank], Timeout))]
    return results
