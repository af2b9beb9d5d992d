"""Runs all ranks as threads of one process, without MPI, for `mpitrain compare` and for tests.

    results = threaded.run(4, program)     # program(comm) on every rank

`Comm` has the part of the Communicator that an optimizer needs. The last rank to submit a
collective computes it in rank order, so results are reproducible. Mismatched or missing calls
raise an error instead of hanging. It is not built for speed.
"""

from __future__ import annotations

import contextlib
import copy
import threading
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import Timeout
from mpitrain.executors.engine.control import Control
from mpitrain.runtime.exit_hooks import thread_as_rank
from mpitrain.utils.protocols import Bounds

Combine = Callable[[list[Any]], None]  # computes a collective in place from all ranks' operands
Label = str | None
TIMEOUT = 60  # seconds


def run[T](
    size: int,
    program: Callable[[Comm], T],
    lazy: bool = False,
    nodes: Sequence[int] = (),
    seconds: int = TIMEOUT,
    turns: bool = False,
) -> list[T]:
    """Return `program(comm)` of every rank, or raise the error of the first rank that failed.

    Args:
        lazy: Complete a collective only when a rank waits for it. Until then its operands hold
            NaN, which exposes code that reads them too early.
        nodes: The node of each rank; one node by default.
        seconds: The timeout of a wait.
        turns: Run one rank at a time, for programs that block only in collectives. The results
            are the same, and small models run faster without contention for the GIL.
    """
    queue = TurnQueue(size) if turns else None
    rendezvous = Rendezvous(size, lazy, seconds, queue)
    results: list[Any] = [None] * size
    errors: dict[int, BaseException] = {}

    def main(rank: int) -> None:
        torch.set_num_threads(1)  # or each rank would use all cores
        comm = Comm(rendezvous, rank, nodes)
        if queue:
            queue.start_locks[rank].acquire()
        try:
            with thread_as_rank():
                results[rank] = program(comm)
            comm.leave()
        except BaseException as error:
            errors[rank] = error
            rendezvous.abort()
        finally:
            if queue:
                with queue.lock:
                    queue.wake_next()

    threads = [threading.Thread(target=main, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:  # a Timeout is usually the consequence of another error
        raise min(errors.values(), key=lambda error: isinstance(error, Timeout))
    return results


class Comm:
    """One rank's stand-in for the Communicator."""

    debug = False
    thread_safe = False
    reproducible = False
    single_queue = False
    can_split = True
    device_backend = "mpi"

    def __init__(self, rendezvous: Rendezvous, rank: int, nodes: Sequence[int] = ()) -> None:
        self.rendezvous, self.rank, self.size = rendezvous, rank, rendezvous.size
        self.job_ranks = range(self.size)
        self.nodes: Sequence[int] = tuple(nodes or [0] * self.size)
        self.node, self.node_count = self.nodes[rank], len(set(self.nodes))
        self.local_size = self.nodes.count(self.node)
        self.local_rank = self.nodes[:rank].count(self.node)
        self.timeout: float = rendezvous.seconds
        self.sent: list[tuple[Label, int]] = []  # (label, bytes) of the calls on all channels
        self.control = UntimedControl(ControlChannel(self, "control"), [])
        self._default = Channel(self, "objects")
        self._channel_count = 0
        self._subgroups: list[Comm] = []

    def announce(self, what: str) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()

    def note_step(self, step: int, saved: bool = False) -> None:
        """Do nothing: there is no status page."""

    def uses_nccl(self, devices: object) -> bool:
        return False

    def chosen(self, collective: str, nbytes: int) -> str:
        return "threads"

    def lane(self, name: str, bulk: bool = False) -> Channel:
        self._channel_count += 1
        return Channel(self, f"{name} {self._channel_count}")

    def retire(self, lane: object, finish: Callable[[], None]) -> None:
        finish()

    def split(self, color: int | None, key: int = 0) -> Any:
        pairs = self.all_gather_object((color, key))
        members = [rank for rank, pair in enumerate(pairs) if pair[0] == color]
        members.sort(key=lambda rank: pairs[rank][1])
        if color is None:
            return None
        rendezvous = self.rendezvous.subgroup((self._default.place, color), len(members))
        nodes = [self.nodes[rank] for rank in members]
        self._subgroups.append(Comm(rendezvous, members.index(self.rank), nodes))
        return self._subgroups[-1]

    def leave(self) -> None:
        """Mark this rank's program as ended, so that waits for it fail at once."""
        self.rendezvous.leave(self.rank)
        for subgroup in self._subgroups:
            subgroup.leave()

    def all_reduce(self, x: Tensor, op: str = "sum") -> Tensor:
        self._default.all_reduce(x.view(-1), op, what="collective").wait()
        return x

    def broadcast(self, x: Tensor, root: int = 0) -> Tensor:
        return self._default.broadcast(x, root, what="collective").result()

    def barrier(self) -> None:
        self.all_gather_object(None)

    def all_gather(self, x: Tensor) -> Tensor:
        return torch.stack(self.all_gather_object(x))

    def all_gather_v(self, x: Tensor) -> Tensor:
        return torch.cat([part.to(x.dtype) for part in self.all_gather_object(x)])

    def all_gather_object[T](self, o: T) -> list[T]:
        def combine(pairs: list[tuple[T, list[T]]]) -> None:
            for _, result in pairs:
                result.extend(copy.deepcopy([value for value, _ in pairs]))

        gathered: list[T] = []
        self._default.submit("object", (o, gathered), combine).wait()
        return gathered

    def broadcast_object[T](self, o: T, root: int = 0) -> T:
        return self.all_gather_object(o)[root]


class Channel:
    """An ordered queue of collectives on flat tensors; see `protocols.Channel`."""

    def __init__(self, comm: Comm, name: str) -> None:
        self.comm, self.name, self.place = comm, name, 0
        self.log: list[Label] = []
        self.waited, self.lane = 0.0, self

    def submit(self, call: Hashable, operand: object, combine: Combine) -> Work:
        self.place += 1
        key = self.name, self.place
        return self.comm.rendezvous.submit(key, self.comm.rank, call, operand, combine)

    def _start(
        self, name: str, flat: Tensor, what: Label, combine: Combine, *extra: object
    ) -> Work:
        self.log.append(what)
        self.comm.sent.append((what, flat.nbytes // 2 if name == "swap" else flat.nbytes))
        call = name, flat.numel(), flat.dtype, what
        work = self.submit(call, (flat, *extra) if extra else flat, combine)
        work.value = flat
        return work

    def bind(self, collective: str, flat: Tensor, *_: Any, **options: Any) -> SimpleNamespace:
        return SimpleNamespace(start=lambda: getattr(self, collective)(flat, **options))

    def all_reduce(
        self, flat: Tensor, op: str = "mean", algorithm: str = "auto", what: Label = None
    ) -> Work:
        def combine(flats: list[Tensor]) -> None:
            stack = torch.stack(flats)
            result = {
                "mean": lambda: stack.sum(0) / len(flats),
                "sum": lambda: stack.sum(0),
                "max": lambda: stack.amax(0),
            }[op]()
            _fill(flats, result)

        return self._start(f"all_reduce {op}", flat, what, combine)

    def reduce_scatter(
        self,
        flat: Tensor,
        op: str = "mean",
        algorithm: str = "auto",
        what: Label = None,
        bounds: Bounds = None,
    ) -> Work:
        """Leave the mean in this rank's chunk of `flat`, and NaN in the others."""
        edges = bounds or chunk_bounds(flat.numel(), self.comm.size)

        def combine(flats: list[Tensor]) -> None:
            mean = torch.stack(flats).sum(0) / len(flats)
            for target, (lo, hi) in zip(flats, pairwise(edges), strict=False):
                target.fill_(torch.nan)
                target[lo:hi] = mean[lo:hi]

        return self._start(f"reduce_scatter {edges}", flat, what, combine)

    def all_gather(
        self, flat: Tensor, algorithm: str = "auto", what: Label = None, bounds: Bounds = None
    ) -> Work:
        edges = bounds or chunk_bounds(flat.numel(), self.comm.size)

        def combine(flats: list[Tensor]) -> None:
            chunks = [x[lo:hi] for x, (lo, hi) in zip(flats, pairwise(edges), strict=False)]
            _fill(flats, torch.cat(chunks))

        return self._start(f"all_gather {edges}", flat, what, combine)

    def broadcast(
        self, flat: Tensor, root: int = 0, algorithm: str = "auto", what: Label = None
    ) -> Work:
        return self._start(f"broadcast from {root}", flat, what, lambda xs: _fill(xs, xs[root]))

    def all_to_all(self, flat: Tensor, what: Label = None) -> Work:
        def combine(pairs: list[tuple[Tensor, Tensor]]) -> None:
            for rank, (_, target) in enumerate(pairs):
                torch.cat([source.view(len(pairs), -1)[rank] for source, _ in pairs], out=target)

        out = torch.empty_like(flat)
        work = self._start("all_to_all", flat, what, combine, out)
        work.value = out
        return work

    def all_to_all_v(self, flat: Tensor, sent: Any, received: Any, what: Label = None) -> Work:
        def combine(calls: list[tuple[Sequence[Tensor], Sequence[Tensor]]]) -> None:
            for rank, (_, targets) in enumerate(calls):
                for target, (blocks, _) in zip(targets, calls, strict=True):
                    target.copy_(blocks[rank].view_as(target))

        self.log.append(what)
        self.comm.sent.append((what, flat.nbytes))
        out = flat.new_empty(int(received.sum()))
        blocks = flat.split(sent.tolist()), out.split(received.tolist())
        work = self.submit(("all_to_all_v", flat.dtype, what), blocks, combine)
        work.value = out
        return work

    def swap(self, flat: Tensor, to: int, source: int | None = None, what: Label = None) -> Work:
        """Send the first half of `flat` to rank `to`, and fill the second from rank `source`."""

        def combine(calls: list[tuple[Tensor, int, int]]) -> None:
            for rank, (target, _, sender) in enumerate(calls):
                sent, receiver, _ = calls[sender]
                assert rank in (receiver, sender), f"{what}: {sender} sends to {receiver}"
                if receiver == rank:
                    target.view(2, -1)[1] = sent.view(2, -1)[0]

        work = self._start("swap", flat, what, combine, to, to if source is None else source)
        work.value = flat[flat.numel() // 2 :]
        return work


class ControlChannel(Channel):
    """The channel of the control all-reduce, which takes the maximum of numpy integers."""

    def all_reduce(
        self, flat: Any, op: str = "max", algorithm: str = "auto", what: Label = None
    ) -> Work:
        def combine(flats: list[Tensor]) -> None:
            _fill(flats, torch.stack(flats).amax(0))

        return self._start("all_reduce max", torch.from_numpy(flat), what, combine)


def _fill(targets: list[Tensor], result: Tensor) -> None:
    for target in targets:
        target.copy_(result)


class UntimedControl(Control):
    """The control all-reduce without autotuning, since timings between threads mean nothing."""

    timed = False

    def wish(self, key: int, value: int) -> None:
        """Ignore the request for another bucket assignment."""


class Rendezvous:
    """Matches the n-th call on a channel across the ranks. The arguments are those of `run`."""

    def __init__(self, size: int, lazy: bool, seconds: int, turns: TurnQueue | None = None) -> None:
        self.size, self.lazy, self.seconds, self.turns = size, lazy, seconds, turns
        self.lock = threading.RLock()
        self.exited: set[int] = set()  # ranks whose programs have returned
        self._incomplete: dict[Hashable, Collective] = {}
        self._subgroups: dict[Hashable, Rendezvous] = {}
        self._aborted = False

    def subgroup(self, key: Hashable, size: int) -> Rendezvous:
        with self.lock:
            new = Rendezvous(size, self.lazy, self.seconds, self.turns)
            return self._subgroups.setdefault(key, new)

    def submit(self, key: Hashable, rank: int, call: Any, value: Any, combine: Combine) -> Work:
        with self.lock:
            entry = self._incomplete.setdefault(key, Collective(call, combine, self.turns))
            assert entry.call == call, f"{key}: rank {rank} calls {call}, others {entry.call}"
            entry.values[rank] = value
            if self.lazy and torch.is_tensor(value) and value.is_floating_point():
                entry.saved[rank] = value.clone()
                value.fill_(torch.nan)
            if self._aborted or self.exited - entry.values.keys():
                entry.complete.set()
            if len(entry.values) == self.size:
                del self._incomplete[key]
                entry.complete.set()
                if not self.lazy:
                    entry.compute()
        return Work(self, entry, key)

    def leave(self, rank: int) -> None:
        """Wake the ranks that wait for a call that `rank` will never make."""
        with self.lock:
            self.exited.add(rank)
            for entry in self._incomplete.values():
                if rank not in entry.values:
                    entry.complete.set()

    def abort(self) -> None:
        """Wake all waiting ranks after a failure."""
        with self.lock:
            self._aborted = True
            for entry in self._incomplete.values():
                entry.complete.set()
            for subgroup in self._subgroups.values():
                subgroup.abort()


class Collective:
    """One call, with the operands of the ranks that have made it."""

    def __init__(self, call: Hashable, combine: Combine, turns: TurnQueue | None) -> None:
        self.call, self.combine, self.done = call, combine, False
        self.values: dict[int, Any] = {}
        self.saved: dict[int, Tensor] = {}  # the contents of operands that hold NaN meanwhile
        self.complete = TurnEvent(turns) if turns else threading.Event()

    def compute(self) -> None:
        for rank, value in self.saved.items():
            self.values[rank].copy_(value)
        self.combine([self.values[rank] for rank in sorted(self.values)])
        self.values, self.saved = dict.fromkeys(self.values), {}  # release the operands
        self.done = True


class Work:
    """One rank's handle on a collective."""

    crossing = None  # there is no device transfer
    ended = property(lambda self: self._entry.done)

    def __init__(
        self, rendezvous: Rendezvous, entry: Collective, key: Hashable, value: Any = None
    ) -> None:
        self._rendezvous, self._entry, self._key, self.value = rendezvous, entry, key, value

    def done(self) -> bool:
        return self._entry.done

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        rendezvous, entry = self._rendezvous, self._entry
        for _ in range(rendezvous.seconds):  # in steps, so a suspended process does not time out
            if entry.complete.wait(1):
                break
        with rendezvous.lock:
            if len(entry.values) < rendezvous.size:
                exited = sorted(rendezvous.exited - entry.values.keys())
                why = f"; the programs of ranks {exited} have ended" if exited else ""
                raise Timeout(f"{self._key}: only ranks {sorted(entry.values)} made this call{why}")
            if not entry.done:
                entry.compute()

    def result(self) -> Any:
        self.wait()
        return self.value


class TurnQueue:
    """Lets one thread run at a time, first come first served. The others block on a held lock."""

    def __init__(self, size: int) -> None:
        self.lock = threading.Lock()
        self.start_locks = [held_lock() for _ in range(size)]
        self.ready = deque(self.start_locks)
        self.awaited: set[TurnEvent] = set()
        self.wake_next()

    def wake_next(self) -> None:
        """Pass the turn on. The caller holds `lock`."""
        if not self.ready:  # no thread is left that could set these events
            for event in list(self.awaited):
                event.release_waiters()
        if self.ready:
            self.ready.popleft().release()


class TurnEvent:
    """A threading.Event whose waiters give up their turn."""

    def __init__(self, turns: TurnQueue) -> None:
        self._turns, self._is_set = turns, False
        self._waiters: list[threading.Lock] = []

    def set(self) -> None:
        with self._turns.lock:
            self.release_waiters()

    def release_waiters(self) -> None:
        self._is_set = True
        self._turns.ready.extend(self._waiters)
        self._waiters.clear()
        self._turns.awaited.discard(self)

    def wait(self, seconds: float) -> bool:
        """Block until the event is set, or until no thread is left that could set it."""
        with self._turns.lock:
            if self._is_set:
                return True
            self._waiters.append(waiter := held_lock())
            self._turns.awaited.add(self)
            self._turns.wake_next()
        return waiter.acquire()


def held_lock() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock
