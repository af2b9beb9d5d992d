"""Matches the named operations that the ranks of a process set have requested, and runs them.

In Horovod ranks may request operations in any order, so a request is queued until it is awaited.
One small all-reduce then tells whether all queues are equal, which is the usual case. Otherwise the
ranks exchange their requests and run the common ones. A rank that has joined contributes zeros.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy
import torch

from mpitrain.backend.work import as_torch
from mpitrain.errors import Disagreement, Error, UsageError
from mpitrain.horovod.operations import TABLE, Tensors
from mpitrain.utils.gpu_streams import SharedStreams

if TYPE_CHECKING:
    from mpitrain.backend.process_group import RankSetGroup

JOINED = -(1 << 40)  # below every digest, and below its negative


class OpRequest(NamedTuple):
    """The description of an operation, which must be equal on all ranks."""

    kind: str  # a key of TABLE
    dtype: torch.dtype | None
    shapes: tuple[tuple[int, ...], ...]  # with 0 rows where their number may differ between ranks
    options: tuple[Any, ...]

    def __str__(self) -> str:
        shapes = ", ".join(str(shape) for shape in self.shapes[:3])
        more = ", ..." if len(self.shapes) > 3 else ""
        return f"{self.kind}{self.options} of {self.dtype}, {shapes}{more}"


@dataclass(eq=False, repr=False)
class Handle:
    """An asynchronous operation, for `poll` and `synchronize`."""

    request: OpRequest
    tensors: list[torch.Tensor]
    negotiator: Any = None
    finish: Callable[[Any], Any] | None = None  # converts the result for the program
    rows: tuple[int, ...] = ()  # of each tensor of an allgather; the splits of an alltoall
    done: bool = False
    result: Any = None


class Negotiator:
    """The queue of requests of one process set.

    `on_standstill` gets the names for which ranks wait, if none is common. It may enqueue.
    """

    def __init__(self, group: RankSetGroup, on_standstill: Callable[[set[str]], None]) -> None:
        self.group = group
        self._on_standstill = on_standstill
        self._standstill: object = None  # the ranks' requests, if none was common the last time
        self._pending: dict[str, Handle] = {}
        self._streams = SharedStreams()  # a wait also runs the requests of other streams
        self._unnamed: Counter[str] = Counter()
        self._joined: set[int] = set()
        self._last_joined: set[int] = set()

    @property
    def has_joined_ranks(self) -> bool:
        return bool(self._joined)

    def is_pending(self, names: Iterable[str]) -> bool:
        """Return whether this rank has a request of any of these names."""
        return not self._pending.keys().isdisjoint(names)

    def enqueue(self, name: str | None, handle: Handle) -> Handle:
        if name is None:
            kind = handle.request.kind
            name = f"{kind}.noname.{self._unnamed[kind]}"
            self._unnamed[kind] += 1
        if name in self._pending:
            raise Disagreement(
                f"an operation named {name!r} is still pending: give each a unique name, or none"
            )
        self._pending[name] = handle
        self._streams.add(*{x.device for x in handle.tensors if not x.is_cpu})
        return handle

    def wait(self, handle: Handle) -> Any:
        while not handle.done:
            self._negotiate()
        with self._streams:
            if handle.finish is not None:
                handle.result, handle.finish = handle.finish(handle.result), None
        return handle.result

    def poll(self, handle: Handle) -> bool:
        if not handle.done:
            self._negotiate()
        return handle.done

    def join(self) -> int:
        while self._pending:
            self._negotiate()
        while self._negotiate(joined=True):
            pass
        self._joined = set()
        self._unnamed.clear()  # ranks that joined early have made fewer requests
        return max(self._last_joined)

    def _negotiate(self, joined: bool = False) -> bool:
        """Run what all ranks have requested; return whether some rank has not joined yet."""
        try:
            ready, any_joined, same_rows = self._find_ready(joined)
            for _, fused in groupby(map(self._take, ready or ()), key=_fusion_key):
                self._run_fused(list(fused), any_joined, same_rows)
        except UsageError:
            raise
        except Error as error:
            raise as_torch(error) from error
        return ready is not None

    def _find_ready(self, joined: bool) -> tuple[list[tuple[str, OpRequest]] | None, bool, bool]:
        """Return `_intersect`'s result, whether a rank has joined, and if all rows are equal."""
        requests = sorted((name, handle.request) for name, handle in self._pending.items())
        digest = zlib.crc32(repr(requests).encode())
        rows = hash(tuple(self._pending[name].rows for name, _ in requests)) >> 1
        numbers = [JOINED, JOINED, 1, 0, 0] if joined else [digest, -digest, 0, rows, -rows]
        summary = numpy.array(numbers, numpy.int64)
        self.group.run_on_array("all_reduce", summary, "max")
        largest, negated_smallest, any_joined, most_rows, negated_rows = summary.tolist()
        if largest == -negated_smallest and not any_joined:
            self._standstill = None
            return requests, False, most_rows == -negated_rows
        return self._intersect(None if joined else dict(requests)), bool(any_joined), False

    def _take(self, ready: tuple[str, OpRequest]) -> Handle:
        name, request = ready
        if name in self._pending:
            return self._pending.pop(name)
        counts = {"allgather": len(request.shapes), "alltoall": self.group.size()}
        count = counts.get(request.kind, 0)
        return Handle(request, [_zeros(x, request) for x in request.shapes], rows=(0,) * count)

    def _run_fused(self, handles: list[Handle], any_joined: bool, same_rows: bool) -> None:
        """Run one request, or several all-reduces with the same options."""
        request, rows = handles[0].request, handles[0].rows
        if rows:
            table = [rows] * self.group.size() if same_rows else self._gather_rows(rows)
            request = OpRequest(request.kind, request.dtype, request.shapes, (table,))
        # A rank that has joined has its zeros on the host, and all must use the same algorithm.
        staged = any_joined or request.kind == "alltoall"
        with self._streams:
            result = self._run(request, [x for handle in handles for x in handle.tensors], staged)
        for handle in handles:
            handle.result = handle.tensors if request.kind == "allreduce" else result
            handle.done = True

    def _gather_rows(self, rows: tuple[int, ...]) -> Any:
        table = numpy.zeros((self.group.size(), len(rows)), numpy.int64)
        table[self.group.rank()] = rows
        self.group.run_on_array("all_gather", table)
        return table.tolist()

    def _run(self, request: OpRequest, tensors: Tensors, staged: bool) -> Any:
        """Run an operation; if `staged`, on copies of device tensors in host memory."""
        operation = TABLE[request.kind]
        if not staged or all(x.is_cpu for x in tensors):
            return operation(self.group, tensors, *request.options)
        copies = [x.cpu() for x in tensors]
        results = operation(self.group, copies, *request.options)
        pairs = zip(tensors, results, strict=False)
        if results is copies:  # it works in place
            return [x.copy_(result) for x, result in pairs]
        return [*(result.to(x.device) for x, result in pairs), *results[len(tensors) :]]

    def _intersect(
        self, requests: dict[str, OpRequest] | None
    ) -> list[tuple[str, OpRequest]] | None:
        """Return the requests common to the ranks that have not joined; None if all have."""
        gathered = self.group.rank_set.comm.all_gather_object(requests)
        active = {rank: queue for rank, queue in enumerate(gathered) if queue is not None}
        joined = set(range(len(gathered))) - set(active)
        self._last_joined, self._joined = joined - self._joined or joined, joined
        if not active:
            return None
        first, *others = active
        names = sorted(set(active[first]).intersection(*(active[rank] for rank in others)))
        for name in names:
            for rank in others:
                if active[rank][name] != active[first][name]:
                    raise Disagreement(
                        f"{name!r} is {active[first][name]} on rank {first} and "
                        f"{active[rank][name]} on rank {rank}"
                    )
        previous, self._standstill = self._standstill, None
        if not names and gathered != previous:
            self._standstill = gathered
            if requests is not None:
                self._on_standstill(set().union(*active.values()))
        elif not names:
            waits = "; ".join(f"rank {r} for {sorted(active[r])[:3]}" for r in list(active)[:8])
            raise Disagreement(f"deadlock: the ranks wait for different operations: {waits}")
        return [(name, active[first][name]) for name in names]


def _fusion_key(handle: Handle) -> object:
    return handle.request.options if handle.request.kind == "allreduce" else handle


def _zeros(shape: tuple[int, ...], request: OpRequest) -> torch.Tensor:
    return torch.zeros(shape, dtype=request.dtype, device="cpu")
