"""Group: the process group that torch.distributed is given, with every operation that one has.

The names are torch's, old and new ones: its C++ calls some of them, its Python the others.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed.distributed_c10d as c10d

from mpitrain.backend import ops, summed
from mpitrain.backend.barriers import barrier, monitored_barrier
from mpitrain.backend.c10d import arguments_of
from mpitrain.backend.context import Way
from mpitrain.backend.members import Circle
from mpitrain.backend.p2p import Received
from mpitrain.backend.profiler import recorded
from mpitrain.backend.reductions import WORDS
from mpitrain.backend.work import DONE, Act, Done, Future, as_torch, together
from mpitrain.errors import Error, UsageError
from mpitrain.utils import torch_compat

# What needs no look at the operand
PLAIN = {code: word for code, word in WORDS.items() if word in ("sum", "min", "max", "prod")}
QUICK = {
    torch.float32,
    torch.float64,
    torch.bfloat16,
    torch.float16,
    torch.int64,
    torch.int32,
    torch.int16,
    torch.int8,
    torch.uint8,
    torch.bool,
}
# torch's names of an operation: what does it, how many arguments come before the options, and these
TABLE: dict[tuple[str, ...], tuple[Callable[..., Any], int, type]] = {
    ("allreduce_coalesced",): (summed.all_reduce, 1, c10d.AllreduceCoalescedOptions),
    ("reduce",): (summed.reduce, 1, c10d.ReduceOptions),
    ("reduce_scatter",): (summed.reduce_scatter, 2, c10d.ReduceScatterOptions),
    ("reduce_scatter_single", "_reduce_scatter_base"): (
        summed.reduce_scatter_single,
        2,
        c10d.ReduceScatterOptions,
    ),
    ("reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced"): (
        summed.reduce_scatter_coalesced,
        2,
        c10d.ReduceScatterOptions,
    ),
    ("broadcast",): (ops.broadcast, 1, c10d.BroadcastOptions),
    ("allgather",): (ops.all_gather, 2, c10d.AllgatherOptions),
    ("allgather_coalesced",): (ops.all_gather_coalesced, 2, c10d.AllgatherOptions),
    ("all_gather_single", "_allgather_base"): (ops.all_gather_single, 2, c10d.AllgatherOptions),
    ("all_gather_single_coalesced", "allgather_into_tensor_coalesced"): (
        ops.all_gather_single_coalesced,
        2,
        c10d.AllgatherOptions,
    ),
    ("gather",): (ops.gather, 2, c10d.GatherOptions),
    ("gather_single", "gather_into_tensor"): (ops.gather_single, 2, c10d.GatherOptions),
    ("scatter",): (ops.scatter, 2, c10d.ScatterOptions),
    ("alltoall",): (ops.all_to_all, 2, c10d.AllToAllOptions),
    ("all_to_all_single", "alltoall_base"): (ops.all_to_all_single, 4, c10d.AllToAllOptions),
    ("barrier",): (barrier, 0, c10d.BarrierOptions),
}


class Group(torch_compat.ProcessGroup):
    """The ranks of a Circle as torch's process group.

    name: what the program called the backend. seconds: its timeout, None for the engine's.
    """

    def __init__(self, circle: Circle, name: str, seconds: float | None = None) -> None:
        super().__init__(circle.comm.rank, circle.comm.size)
        self.circle = circle
        self._name, self._label, self._description = name, "", "undefined"
        self._way = Way(circle, seconds)

    def allreduce(self, tensors: Any, opts: Any = None, **more: Any) -> Any:
        """Combine a tensor over the ranks, in place."""
        if type(opts) is not c10d.AllreduceOptions:
            opts = _options(c10d.AllreduceOptions, opts, more)
        if not isinstance(tensors, (list, tuple)):
            tensors = [tensors]
        way, word = self._way, PLAIN.get(hash(opts.reduceOp))
        if (
            word is None
            or opts.asyncOp
            or len(tensors) > 1
            or tensors[0].dtype not in QUICK
            or tensors[0].is_sparse
            or way.seconds is not None
            or torch_compat.profiler_enabled()
        ):
            return self._do("all_reduce", tensors, lambda: summed.all_reduce(way, tensors, opts))
        try:
            way.now("all_reduce", tensors[0], word)
        except UsageError:
            raise
        except Error as error:
            raise as_torch(error) from error
        return DONE

    # -- from one rank to another --------------------------------------------------------------

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Act:
        """Send tensors to rank `peer`."""
        return self._do(
            "send",
            tensors,
            lambda: Act(
                [self._way.messages.send(x, peer, tag) for x in tensors],
                tensors,
                None,
                self._way.seconds,
            ),
        )

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Act:
        """Fill tensors with what rank `peer` sends."""
        return self._do(
            "recv",
            tensors,
            lambda: Act(
                [self._way.messages.recv(x, peer, tag) for x in tensors],
                tensors,
                None,
                self._way.seconds,
            ),
        )

    def recv_anysource(self, tensors: list[torch.Tensor], tag: int) -> Act:
        """Fill tensors with what any rank sends."""
        return self._do(
            "recvAnySource",
            tensors,
            lambda: Received(self._way.messages, tensors, tag, self._way.seconds),
        )

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        """Return when every rank has called it; rank 0 names those that do not come in time."""
        monitored_barrier(self._way, timeout, wait_all_ranks)

    def _do(self, what: str, given: Any, begin: Callable[[], Act]) -> Act:
        """Return begin(), an operation on what this rank has `given`, told to whom it concerns."""
        try:
            act = (
                recorded(f"{self._name}:{what}", given, begin)
                if torch_compat.profiler_enabled()
                else begin()
            )
        except UsageError:
            raise
        except Error as error:
            raise as_torch(error) from error
        return self._way.collect(act)

    # -- several at once -----------------------------------------------------------------------

    def _start_coalescing(self, device: Any) -> None:
        self._way.collected = []

    def _end_coalescing(self, device: Any) -> Act:
        collected, self._way.collected = self._way.collected, None
        return together(collected or [], [])

    # -- who it is, and its end ----------------------------------------------------------------

    @property
    def _device_types(self) -> list[torch.device]:
        # None while torch makes the group: from 2.16 on it attaches a recorder to one that has
        # some, which fails where the group is written in Python.
        made = not arguments_of("_new_process_group_helper")
        return [torch.device("cpu")] if made else []

    def _get_backend(self, device: Any) -> Any:
        if torch.device(device).type != "cpu":
            raise RuntimeError(f"{self._name} is the backend of the CPU, not of {device}")
        return self

    get_backend = _get_backend
    supports_coalescing = supports_splitting = supports_time_estimate = False

    def getBackendName(self) -> str:  # noqa: N802, torch's name, as the following
        """Return the name that the program gave."""
        return self._name

    def getGroupName(self) -> str:  # noqa: N802
        """Return torch's name of the group."""
        return self._label

    def setGroupName(self, name: str) -> None:  # noqa: N802
        """Take torch's name of the group."""
        self._label = name

    def getGroupDesc(self) -> str:  # noqa: N802
        """Return what torch says of the group."""
        return self._description

    def setGroupDesc(self, text: str) -> None:  # noqa: N802
        """Take what torch says of the group."""
        self._description = text

    # -- its end -------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Let go of what the group has used; the next one of the same ranks takes it. Local."""
        self.circle.used = False

    abort = shutdown

    def set_timeout(self, timeout: timedelta) -> None:
        """Give the operations that follow another timeout."""
        self._way.seconds = timeout.total_seconds()


def _options(kind: Any, given: Any, more: dict[str, Any]) -> Any:
    """Return torch's options of an operation from what it may be called with instead.

    That is an operator, or a rank, or these and a timeout by their names.
    """
    given = more.pop("opts", given)
    if type(given) is kind:
        return given
    opts = kind()
    opts.asyncOp = True
    for name, value in more.items():
        if value is not None:
            setattr(opts, {"op": "reduceOp", "root": "rootRank"}.get(name, name), value)
    if isinstance(given, int):
        opts.rootRank = given
    elif given is not None:
        opts.reduceOp = getattr(given, "reduceOp", given)
    return opts


def _method(name: str, function: Callable[..., Any], count: int, kind: type) -> Any:
    """Return the method `name`: function(way, ... `count` tensors or lists ..., options)."""

    def call(self: Group, *arguments: Any, **more: Any) -> Act:
        rest = arguments[count:]
        opts = _options(kind, rest[0] if rest else None, more)
        given = arguments[min(count, 2) - 1] if count else []  # the second, if the first is filled
        return self._do(
            function.__name__, given, lambda: function(self._way, *arguments[:count], opts)
        )

    call.__name__, call.__doc__ = name, function.__doc__
    return call


for names, row in TABLE.items():
    for each in names:
        setattr(Group, each, _method(each, *row))

# DDP, in C++, calls them while a compiled model runs, when whatever runs in Python is compiled
torch_compat.skip_methods(Group, Act, Done, Future)
