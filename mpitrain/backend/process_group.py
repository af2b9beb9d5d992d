"""The process group that torch.distributed gets.

Method names are torch's, old and new: its C++ calls some of them, its Python the others.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed.distributed_c10d as c10d

from mpitrain.backend import ops
from mpitrain.backend.barriers import barrier, monitored_barrier
from mpitrain.backend.c10d import arguments_of
from mpitrain.backend.context import Context
from mpitrain.backend.members import RankSet
from mpitrain.backend.p2p import AnySourceWork
from mpitrain.backend.work import AsyncWork, as_torch, combine_works, profiled
from mpitrain.errors import Error, UsageError
from mpitrain.executors.engine.caller import repeat_key
from mpitrain.executors.runners import dtypes as engine_dtypes
from mpitrain.runtime import handled
from mpitrain.utils import torch_compat

# An all-reduce with these can take the fast path.
FAST_OPS = {key: op for key, op in ops.OP_NAMES.items() if op in engine_dtypes.OPS}
_REDUCE_SCATTER, _ALL_GATHER = c10d.ReduceScatterOptions, c10d.AllgatherOptions
# Method names: the implementation, the number of arguments before the options, and their class.
METHODS: dict[tuple[str, ...], tuple[Callable[..., AsyncWork], int, type]] = {
    ("allreduce_coalesced",): (ops.all_reduce, 1, c10d.AllreduceCoalescedOptions),
    ("reduce",): (ops.reduce, 1, c10d.ReduceOptions),
    ("reduce_scatter",): (ops.reduce_scatter, 2, _REDUCE_SCATTER),
    ("reduce_scatter_single",): (ops.reduce_scatter_single, 2, _REDUCE_SCATTER),
    ("_reduce_scatter_base",): (ops.reduce_scatter_single, 2, _REDUCE_SCATTER),
    ("reduce_scatter_single_coalesced",): (ops.reduce_scatter_coalesced, 2, _REDUCE_SCATTER),
    ("reduce_scatter_tensor_coalesced",): (ops.reduce_scatter_coalesced, 2, _REDUCE_SCATTER),
    ("allgather",): (ops.all_gather, 2, _ALL_GATHER),
    ("allgather_coalesced",): (ops.all_gather_coalesced, 2, _ALL_GATHER),
    ("all_gather_single", "_allgather_base"): (ops.all_gather_single, 2, _ALL_GATHER),
    ("all_gather_single_coalesced",): (ops.all_gather_single_coalesced, 2, _ALL_GATHER),
    ("allgather_into_tensor_coalesced",): (ops.all_gather_single_coalesced, 2, _ALL_GATHER),
    ("gather",): (ops.gather, 2, c10d.GatherOptions),
    ("gather_single", "gather_into_tensor"): (ops.gather_single, 2, c10d.GatherOptions),
    ("scatter",): (ops.scatter, 2, c10d.ScatterOptions),
    ("alltoall",): (ops.all_to_all, 2, c10d.AllToAllOptions),
    ("all_to_all_single", "alltoall_base"): (ops.all_to_all_single, 4, c10d.AllToAllOptions),
    ("barrier",): (barrier, 0, c10d.BarrierOptions),
    # Not torch's, but for the Horovod API.
    ("all_to_all_agreed",): (ops.all_to_all_agreed, 4, c10d.AllToAllOptions),
    ("all_gather_chunks",): (ops.all_gather_chunks, 3, _ALL_GATHER),
    ("reduce_scatter_chunks",): (ops.reduce_scatter_chunks, 3, _REDUCE_SCATTER),
}


class RankSetGroup(torch_compat.ProcessGroup):
    """A RankSet as a process group of the backend `name`. Most collectives are in METHODS."""

    def __init__(self, rank_set: RankSet, name: str, seconds: float | None = None) -> None:
        super().__init__(rank_set.comm.rank, rank_set.comm.size)
        self.rank_set = rank_set
        self._name, self._label, self._description = name, "", "undefined"
        self._ctx = Context(rank_set, seconds)
        self._coalesced: list[AsyncWork] | None = None

    def allreduce(self, tensors: Any, opts: Any = None, **kwargs: Any) -> AsyncWork:
        if type(opts) is not c10d.AllreduceOptions:
            opts = _make_options(c10d.AllreduceOptions, opts, kwargs)
        if not isinstance(tensors, (list, tuple)):
            tensors = [tensors]
        op = FAST_OPS.get(hash(opts.reduceOp))
        if op is not None and (work := self._repeat(tensors, op, opts)):
            return work
        return self._launch("all_reduce", tensors, ops.all_reduce, self._ctx, tensors, opts)

    def broadcast(self, tensors: Any, opts: Any = None, **kwargs: Any) -> AsyncWork:
        if type(opts) is not c10d.BroadcastOptions:
            opts = _make_options(c10d.BroadcastOptions, opts, kwargs)
        if work := self._repeat(tensors, repeat_key("broadcast", None, opts.rootRank), opts):
            return work
        return self._launch("broadcast", tensors, ops.broadcast, self._ctx, tensors, opts)

    def _repeat(self, tensors: Sequence[torch.Tensor], key: object, opts: Any) -> AsyncWork | None:
        """Take the fast path of a collective in place, if it is like an earlier one."""
        if len(tensors) != 1 or self._coalesced is not None or torch_compat.profiler_enabled():
            return None
        try:
            return self._ctx.repeat(opts, tensors[0], key)
        except UsageError:
            raise
        except Error as error:
            raise as_torch(error) from error

    def run_on_array(self, collective: str, x: Any, op: str | None = None) -> None:
        """Run a blocking collective of the engine on a numpy array, in place."""
        self._ctx.run(collective, x, op)

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> AsyncWork:
        return self._p2p("send", tensors, peer, tag)

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> AsyncWork:
        return self._p2p("recv", tensors, peer, tag)

    def _p2p(self, name: str, tensors: list[torch.Tensor], peer: int, tag: int) -> AsyncWork:
        def start() -> AsyncWork:
            post, seconds = getattr(self._ctx.messages, name), self._ctx.seconds
            work = AsyncWork([post(x, peer, tag) for x in tensors], tensors, None, seconds)
            work.sender = peer if name == "recv" else None
            return work

        return self._launch(name, tensors, start)

    def recv_anysource(self, tensors: list[torch.Tensor], tag: int) -> AsyncWork:
        def start() -> AsyncWork:
            return AnySourceWork(self._ctx.messages, tensors, tag, self._ctx.seconds)

        return self._launch("recvAnySource", tensors, start)

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        monitored_barrier(self._ctx, timeout, wait_all_ranks)

    def _launch(
        self, name: str, inputs: object, start: Callable[..., AsyncWork], *args: Any
    ) -> AsyncWork:
        """Call start(*args) with profiling, coalescing and torch's exception classes."""
        try:
            if torch_compat.profiler_enabled():
                work = profiled(f"{self._name}:{name}", inputs, lambda: start(*args))
            else:
                work = start(*args)
        except UsageError:
            raise
        except Error as error:
            raise as_torch(error) from error
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _start_coalescing(self, device: torch.device) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: torch.device) -> AsyncWork:
        works, self._coalesced = self._coalesced or [], None
        return combine_works(works, [x for work in works for x in work.result()])

    @property
    def _device_types(self) -> list[torch.device]:
        # Empty while torch creates the group: from 2.16 on it attaches a recorder to a group with
        # devices, which fails for one written in Python.
        return [] if arguments_of("_new_process_group_helper") else [torch.device("cpu")]

    def _get_backend(self, device: torch.device | str) -> RankSetGroup:
        if torch.device(device).type != "cpu":
            raise RuntimeError(f"{self._name} is the backend of the CPU, not of {device}")
        return self

    get_backend = _get_backend
    supports_coalescing = supports_splitting = supports_time_estimate = False

    def getBackendName(self) -> str:
        return self._name

    def getGroupName(self) -> str:
        return self._label

    def setGroupName(self, name: str) -> None:
        self._label = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, text: str) -> None:
        self._description = text

    @handled.noting
    def shutdown(self) -> None:
        """Release the RankSet for the next group of the same ranks. Local."""
        self.rank_set.messages.close()
        self.rank_set.in_use = False

    abort = shutdown

    def set_timeout(self, timeout: timedelta) -> None:
        self._ctx.seconds = timeout.total_seconds()


def _make_options(cls: type, given: Any, kwargs: dict[str, Any]) -> Any:
    """Build torch's options from its other overloads: an operator, a root, or keywords."""
    given = kwargs.pop("opts", given)
    if type(given) is cls:
        return given
    opts = cls()
    opts.asyncOp = True
    for name, value in kwargs.items():
        if value is not None:
            setattr(opts, {"op": "reduceOp", "root": "rootRank"}.get(name, name), value)
    if isinstance(given, int):
        opts.rootRank = given
    elif given is not None:
        opts.reduceOp = getattr(given, "reduceOp", given)
    return opts


def _add_method(name: str, op: Callable[..., AsyncWork], count: int, options_class: type) -> None:
    def method(self: RankSetGroup, *args: Any, **kwargs: Any) -> AsyncWork:
        opts = args[count] if len(args) > count else None
        if type(opts) is not options_class:
            opts = _make_options(options_class, opts, kwargs)
        inputs = args[min(count, 2) - 1] if count else []  # the outputs come first, if any
        return self._launch(op.__name__, inputs, op, self._ctx, *args[:count], opts)

    method.__name__ = name
    setattr(RankSetGroup, name, method)


for _names, _row in METHODS.items():
    for _name in _names:
        _add_method(_name, *_row)

# DDP's C++ calls these while a compiled model runs, where dynamo would compile them too.
torch_compat.skip_methods(RankSetGroup)
