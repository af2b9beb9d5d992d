"""Doors: where torch.distributed lets a backend in, and what comes in there. Loads no MPI.

The name "mpitrain" is always known. Where MPI has started the process, "mpi" means the same if
torch was built without MPI, and so does no name at all for tensors of the CPU. A program that names
gloo or nccl gets it, from torch.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from mpitrain import config, launch, private
from mpitrain.errors import UsageError

NAME = "mpitrain"


def open_all() -> None:
    """Register the backend at every door that is open here. Local."""
    if not dist.is_available():
        return
    dist.Backend.register_backend(NAME, _make, extended_api=True, devices=["cpu"])
    private.replace_rendezvous("env", _meet_without_port)
    private.replace_c10d("monitored_barrier", _monitored)
    private.replace_c10d("_register_builtin_comm_hook", _built_in)
    if launch.by_mpi():
        dist.Backend.default_device_backend_map["cpu"] = NAME
        if not dist.is_mpi_available():
            private.offer_mpi(Mpi)


class Mpi:
    """Stands for the class that torch lacks where it was built without MPI."""

    @staticmethod
    def create(ranks: list[int]) -> Any:
        """Return the group of these ranks, of all if there are none; None on others."""
        return _group("mpi", ranks, private.asked("_new_process_group_helper").get("timeout"))


def _make(options: Any, _: Any) -> Any:
    """Return the group that torch asks for."""
    group = _group(NAME, list(options.global_ranks_in_group), options.timeout)
    told = options.group_rank, options.group_size
    if (group.rank(), group.size()) != told:
        raise UsageError(f"rank={told[0]}, world_size={told[1]}: MPI counts this process as rank "
                         f"{group.rank()} of {group.size()}; leave both out")
    return group


def _group(name: str, ranks: list[int], timeout: timedelta | None) -> Any:
    from torch.distributed.constants import default_pg_timeout

    launch.load_mpi(timeout=_chosen(timeout))  # else the import starts MPI, without deadlines
    from mpitrain.backend import group, members

    devices = private.asked("_new_process_group_helper").get("backend_config")
    if devices is not None and len(set(devices.get_device_backend_map().values())) > 1:
        raise UsageError(f"backend={str(devices)!r}: torch would give tensors of every device to "
                         f"{name}; make two groups, init_process_group(\"nccl\") and "
                         f"new_group(backend={name!r}), say")
    seconds = None if timeout is None else timeout.total_seconds()
    if not ranks:
        return group.Group(members.begin(seconds), name,
                           None if timeout == default_pg_timeout else _chosen(timeout))
    everyone = members.whole(seconds)
    if everyone.comm.rank not in ranks:
        return None
    return group.Group(members.circle_of(everyone, ranks, seconds), name,
                       _chosen(private.asked("new_group").get("timeout")))


def _chosen(timeout: timedelta | None) -> float | None:
    """Return the seconds that a group has of its own; None: those of all ranks' group."""
    return None if timeout is None else config.timeout_or(timeout.total_seconds())


def _meet_without_port(before: Any, url: str, **options: Any) -> Iterator[Any]:
    """Yield (store, rank, size) as torch's own meeting does, over MPI where ours is asked for."""
    backend = private.asked("init_process_group").get("backend")
    if backend is None or set(dist.BackendConfig(backend).get_device_backend_map().values()) != {
            NAME}:
        yield from before(url, **options)
        return
    timeout = options.get("timeout")
    launch.load_mpi(timeout=_chosen(timeout))
    from mpitrain.backend import members, rendezvous

    comm = members.begin(timeout and timeout.total_seconds()).comm
    yield rendezvous.store_of(comm), comm.rank, comm.size


def _monitored(before: Any, group: Any = None, timeout: Any = None,
               wait_all_ranks: bool = False) -> Any:
    """Do torch's monitored_barrier, which it offers to gloo alone, for our groups, too."""
    ours: Any = group if group is not None else dist.group.WORLD
    if getattr(ours, "circle", None) is None:
        return before(group, timeout, wait_all_ranks)
    return ours.monitored_barrier(timeout, wait_all_ranks)


def _built_in(before: Any, reducer: Any, kind: Any) -> None:
    """Give DDP a hook that is written in Python for one in C++, which looks into gloo's futures."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    group = getattr(private.asked("_register_builtin_comm_hook").get("self"), "process_group", None)
    if getattr(group, "circle", None) is None:
        before(reducer, kind)
        return
    private.register_hook(reducer, group, {
        dist.BuiltinCommHookType.ALLREDUCE: default_hooks.allreduce_hook,
        dist.BuiltinCommHookType.FP16_COMPRESS: default_hooks.fp16_compress_hook}[kind])
