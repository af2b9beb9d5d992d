"""Adapts a torch.distributed process group (gloo, NCCL) to the `Comm` interface, without MPI."""

from __future__ import annotations

import contextlib
import secrets
import socket
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain import config
from mpitrain.comm import world
from mpitrain.comm.group_channel import Channel, side_stream
from mpitrain.errors import UsageError
from mpitrain.executors.engine.control import Control
from mpitrain.runtime import handled, launch
from mpitrain.utils import torch_compat
from mpitrain.utils.user_code import warn

T = TypeVar("T")
GLOO_CONNECT_SECONDS = 60.0
_adapters: weakref.WeakKeyDictionary[Any, ProcessGroupComm] = weakref.WeakKeyDictionary()


def comm_of(group: Any = None) -> Any:
    """Return the `Comm` of a torch process group, by default of the default group.

    It is the Communicator if the group is that of all ranks on mpitrain's backend. The first call
    for any other group is collective.
    """
    if not (dist.is_available() and dist.is_initialized()):
        raise UsageError("there is no process group: call torch.distributed.init_process_group()")
    group = dist.group.WORLD if group is None else group
    if not isinstance(group, dist.ProcessGroup):
        raise UsageError(f"group={group!r}: give a process group that contains this rank")
    rank_set = getattr(group, "rank_set", None)
    if rank_set is not None and world.is_initialized() and rank_set.comm is world.current():
        return rank_set.comm
    if group not in _adapters:
        _adapters[group] = ProcessGroupComm(group)
    return _adapters[group]


class ProcessGroupComm:
    """The ranks of `group`; see `utils.protocols.Comm`. The constructor is collective."""

    single_queue = True  # all channels share one order, and make progress only in waits

    def __init__(self, group: Any, try_gloo: bool = True) -> None:
        self._group = weakref.ref(group)  # destroy_process_group() must be able to free it
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self.job_ranks = range(self.size)
        self.timeout = config.environment().timeout
        # Containers on different nodes may have the same host name.
        own = socket.gethostname(), launch.torchrun_node()
        hosts, ids = zip(*self.all_gather_object((own, secrets.token_hex(8))), strict=True)
        self.unique_id = ids[0]
        numbers = {host: number for number, host in enumerate(dict.fromkeys(hosts))}
        self.nodes = tuple(numbers[host] for host in hosts)
        self.node, self.node_count = self.nodes[self.rank], len(numbers)
        self.local_size = self.nodes.count(self.node)
        self.local_rank = self.nodes[: self.rank].count(self.node)
        backends = dist.get_backend_config(group)  # such as "cpu:gloo,cuda:nccl"
        self._gloo: Any = None
        if backends == "cuda:nccl" and self.size > 1 and try_gloo:
            self._connect_gloo()
        host = "cpu" if self._gloo or "cpu:" in backends else backends.partition(":")[0]
        nccl = "nccl" in backends
        self._channel = Channel(self.rank, self.size, self._group_of, host, nccl, ordered=nccl)
        self.device_backend = "nccl" if nccl else backends
        self.thread_safe = "cpu:gloo" in backends  # another thread may use a `split` of it
        # torch's MPI backend creates a group only if all ranks of the job ask for it.
        self.can_split = "cpu:mpi" not in backends.split(",") or self.size == dist.get_world_size()
        place = self.rank, self.size
        self.control = Control(self._channel, [], config.environment().run_dir, place)

    def uses_nccl(self, devices: object) -> bool:
        return bool(self.device_backend == "nccl")

    def chosen(self, collective: str, nbytes: int) -> str:
        return "library"  # a process group does not tell its algorithm

    def _connect_gloo(self) -> None:
        """Open a group for flags. Over NCCL they would drain the GPU and queue behind buckets."""
        gloo, problem = None, ""
        try:
            gloo = torch_compat.gloo_group(self.group, GLOO_CONNECT_SECONDS)
        except (RuntimeError, AttributeError) as error:  # no route, or a torch without gloo
            problem = f"rank {self.rank}: {error}"
        problem = next(filter(None, self.all_gather_object(problem)), "")
        if not problem:
            self._gloo = gloo
            weakref.finalize(self.group, setattr, self, "_gloo", None)  # also at exit
        elif self.rank == 0:
            warn(
                f"gloo cannot connect ({problem}), so flags go over NCCL and each should_stop() "
                "waits for the GPU; set GLOO_SOCKET_IFNAME to the cluster's network interface"
            )

    def _group_of(self, x: Tensor) -> Any:
        return self._gloo if x.is_cpu and self._gloo is not None else self.group

    def _group_for_objects(self) -> Any:
        """Return the group. NCCL sends objects on the current stream, which must keep our order."""
        if dist.get_backend_config(self.group) == "cuda:nccl":
            stream = torch.cuda.current_stream()
            stream.wait_stream(side_stream(stream.device))
        return self.group

    @property
    def group(self) -> Any:
        if (group := self._group()) is None:
            raise UsageError("the process group has been destroyed")
        return group

    @property
    def reproducible(self) -> bool:
        return world.is_initialized() and bool(world.current().reproducible)

    def all_reduce(self, x: T, op: str = "sum") -> T:
        self._channel.all_reduce(x, op).wait(block=True)
        return x

    def broadcast(self, x: Tensor, root: int = 0) -> Tensor:
        self._channel.broadcast(x, root).wait(block=True)
        return x

    def all_gather(self, x: Tensor) -> Tensor:
        rows = x.new_empty(self.size, *x.shape)
        rows[self.rank] = x
        self._channel.all_gather(rows.view(-1)).wait(block=True)
        return rows

    @handled.noting
    def all_gather_object(self, o: T) -> list[T]:
        objects: list[Any] = [None] * self.size
        dist.all_gather_object(objects, o, self._group_for_objects())
        return objects

    @handled.noting
    def broadcast_object(self, o: T, root: int = 0) -> T:
        objects = [o]
        dist.broadcast_object_list(objects, group=self._group_for_objects(), group_src=root)
        return objects[0]

    @handled.noting
    def barrier(self) -> None:
        self.all_reduce(torch.zeros(1, device="cpu"))

    def split(self, color: int | None, key: int = 0) -> Any:
        """Return the ranks with the same `color`, in their order here.

        Collective in this group only. The ranks without a color get a group too, because torch
        derives some names from the number of groups. The default group's end destroys them all.
        """
        if not self.can_split:
            raise UsageError("between='nodes' cannot split a subgroup of 'mpi': use 'mpitrain'")
        colors, tokens = zip(*self.all_gather_object((color, secrets.token_hex(8))), strict=True)
        ranks = dist.get_process_group_ranks(self.group)
        members = [rank for rank, other in zip(ranks, colors, strict=True) if other == color]
        group = torch_compat.subgroup(self.group, members, f"mpitrain-{tokens[0]}-{color}")
        return None if color is None else ProcessGroupComm(group, try_gloo=self._gloo is not None)

    def lane(self, name: str, bulk: bool = False) -> Channel:
        return self._channel

    def retire(self, lane: object, finish: Callable[[], None]) -> None:
        finish()

    def announce(self, what: str) -> contextlib.nullcontext[None]:
        """Do nothing: the group's own timeout applies."""
        return contextlib.nullcontext()

    def note_step(self, step: int, saved: bool = False) -> None:
        """Do nothing: there is no status page."""
