"""Matches the named operations that the ranks of a process set have requested, and runs them.

In Horovod ranks may request operations in any order, so a request is queued until it is awaited.
One small all-reduce then tells whether all queues are equal, which is the usual case. Otherwise the
ranks exchange their requests and run the common ones. A rank that has joined contributes zeros.
"""

import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed import AllreduceOptions, ReduceOp

from mpitrain.backend.work import translate_errors
from mpitrain.errors import Disagreement
from mpitrain.horovod.buckets import finish_step
from mpitrain.utils.gpu_streams import SharedStreams

if TYPE_CHECKING:
    from mpitrain.backend.process_group import RankSetGroup

Tensors = list[torch.Tensor]
OPS = {
    "Average": ReduceOp.AVG,
    "Sum": ReduceOp.SUM,
    "Min": ReduceOp.MIN,
    "Max": ReduceOp.MAX,
    "Product": ReduceOp.PRODUCT,
}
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
    done: bool = False
    result: Any = None


class Negotiator:
    """The queue of requests of one process set."""

    def __init__(self, group: RankSetGroup) -> None:
        self.group = group
        self._pending: dict[str, Handle] = {}
        self._streams = SharedStreams()  # a wait also runs the requests of other streams
        self._unnamed: Counter[str] = Counter()
        self._joined: set[int] = set()
        self._last_joined: set[int] = set()
        self._max = AllreduceOptions()
        self._max.reduceOp, self._max.asyncOp = ReduceOp(ReduceOp.MAX), False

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
        requests = sorted((name, handle.request) for name, handle in self._pending.items())
        digest = zlib.crc32(repr(requests).encode())
        summary = torch.tensor([JOINED, JOINED, 1] if joined else [digest, -digest, 0])
        self.group.allreduce([summary], self._max).wait()
        largest, negated_smallest, any_joined = summary.tolist()
        all_equal = largest == -negated_smallest and not any_joined
        ready = requests if all_equal else self._intersect(None if joined else dict(requests))
        for name, request in ready or ():
            handle = self._pending.pop(name, None) or Handle(
                request, [_zeros(shape, request) for shape in request.shapes]
            )
            # A rank that has joined has its zeros on the host, and all must use the same algorithm.
            staged = any_joined or request.kind == "alltoall"
            with self._streams:
                handle.result = self._run(request, handle.tensors, staged)
            handle.done = True
        return ready is not None

    def _run(self, request: OpRequest, tensors: Tensors, staged: bool) -> Any:
        """Run an operation; if `staged`, on copies of device tensors in host memory."""
        operation = TABLE[request.kind]
        if not staged or all(x.is_cpu for x in tensors):
            return operation(self.group, tensors, *request.options)
        copies = [x.cpu() for x in tensors]
        results = operation(self.group, copies, *request.options)
        pairs = zip(tensors, results, strict=True)
        if results is copies:  # it works in place
            return [x.copy_(result) for x, result in pairs]
        return type(results)(result.to(x.device) for x, result in pairs)

    @translate_errors()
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
        if not names:
            waits = "; ".join(f"rank {r} for {sorted(active[r])[:3]}" for r in list(active)[:8])
            raise Disagreement(f"deadlock: the ranks wait for different operations: {waits}")
        return [(name, active[first][name]) for name in names]


def _zeros(shape: tuple[int, ...], request: OpRequest) -> torch.Tensor:
    return torch.zeros(shape, dtype=request.dtype, device="cpu")


# The operations of TABLE. They may overwrite their inputs.
def allreduce(
    group: RankSetGroup, tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    scale(tensors, prescale)
    if op == "Adasum":
        for x in tensors:
            x.copy_(_adasum(_gather_list(group, x)))
    elif len(tensors) == 1:
        group.allreduce(tensors, OPS[op]).wait()
    else:
        group.allreduce_coalesced(tensors, OPS[op]).wait()
    scale(tensors, postscale)
    return tensors


def scale(tensors: Tensors, factor: float) -> None:
    for x in tensors if factor != 1 else ():
        x.copy_(x * factor)


def _gather_list(group: RankSetGroup, x: torch.Tensor) -> Tensors:
    gathered = [torch.empty_like(x) for _ in range(group.size())]
    group.allgather([gathered], [x]).wait()
    return gathered


def _adasum(parts: Tensors) -> torch.Tensor:
    """Reduce gradients pairwise: orthogonal ones are added, parallel ones averaged.

    Source: Maleki et al., Scaling Distributed Training with Adaptive Summation (MLSys 2021).
    """
    while len(parts) > 1:
        pairs = [_adasum_pair(*parts[i : i + 2]) for i in range(0, len(parts) - 1, 2)]
        parts = pairs + parts[2 * len(pairs) :]
    return parts[0]


def _adasum_pair(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    wide = a.double().reshape(-1), b.double().reshape(-1)
    product, squares = float(wide[0] @ wide[1]), [float(x @ x) for x in wide]
    weights = [1 - product / (2 * square) if square else 1.0 for square in squares]
    return (weights[0] * wide[0] + weights[1] * wide[1]).to(a.dtype).view_as(a)


def allgather(group: RankSetGroup, tensors: Tensors) -> Tensors:
    """Concatenate each tensor along dimension 0, whose size may differ between ranks."""
    rows = [x.tolist() for x in _gather_list(group, torch.tensor([len(x) for x in tensors]))]
    outputs = []
    for index, x in enumerate(tensors):
        counts = [rank_rows[index] for rank_rows in rows]
        output = x.new_empty((sum(counts), *x.shape[1:]))
        group.allgather([list(output.split(counts))], [x]).wait()
        outputs.append(output)
    return outputs


def broadcast(group: RankSetGroup, tensors: Tensors, root: int) -> Tensors:
    for work in [group.broadcast([x], root) for x in tensors]:
        work.wait()
    return tensors


def alltoall(group: RankSetGroup, tensors: Tensors) -> tuple[torch.Tensor, torch.Tensor]:
    """Take [rows, send counts]; return the received rows and counts."""
    x, splits = tensors
    received = torch.stack(_gather_list(group, splits))[:, group.rank()].contiguous()
    output = x.new_empty((int(received.sum()), *x.shape[1:]))
    group.alltoall_base(output, x, received.tolist(), splits.tolist()).wait()
    return output, received


def reducescatter(
    group: RankSetGroup, tensors: Tensors, op: str, prescale: float, postscale: float
) -> Tensors:
    """Return this rank's rows of each reduced tensor; the first ranks get any extra rows."""
    scale(tensors, prescale)
    results = []
    for x in tensors:
        parts = list(x.tensor_split(group.size()))
        chunk = torch.empty_like(parts[group.rank()])
        group.reduce_scatter([chunk], [parts], OPS[op]).wait()
        results.append(chunk)
    scale(results, postscale)
    return results


def barrier(group: RankSetGroup, tensors: Tensors) -> None:
    """Do nothing: the negotiation has synchronized the ranks."""


TABLE: dict[str, Callable[..., Any]] = {
    call.__name__: call
    for call in (allreduce, allgather, broadcast, alltoall, reducescatter, barrier, finish_step)
}
