"""Registers the backend, and decides in `init_process_group` whether a program gets it.

Every `import torch` runs this module, so it imports torch, MPI and `torch_compat` only inside
functions. The manual's page on torch.distributed says which program gets which backend.
"""

import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from datetime import timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, urlparse

from mpitrain import config, trace
from mpitrain.backend import c10d
from mpitrain.errors import UsageError
from mpitrain.runtime import granted_gpus, launch

if TYPE_CHECKING:
    from mpitrain.comm.communicator import Communicator

NAME = "mpitrain"
_torch_defaults: dict[str, str] = {}  # device type: the default backend that ours has replaced


class _EnvRequest(NamedTuple):
    """What a program asks of env://, in its arguments or in environment variables."""

    rank: int | None
    size: int | None
    is_complete: bool  # torch's own env:// has all that it needs

    def rank_or(self, default: int) -> int:
        return default if self.rank is None else self.rank


_Connection = tuple[Any, int, int]  # store, rank and size, as torch expects them


def register_backend() -> None:
    """Register the backend with torch.distributed, once. Local."""
    import torch.distributed as dist

    if not dist.is_available() or NAME in dist.Backend.backend_list:
        return
    dist.Backend.register_backend(NAME, _create_backend, extended_api=True, devices=["cpu"])
    c10d.wrap_rendezvous("env", _rendezvous)
    os.register_at_fork(after_in_child=_restore_defaults)
    if launch.by_mpi() and not dist.is_mpi_available():
        c10d.offer_mpi(ProcessGroupMPI)
        warnings.filterwarnings("ignore", "For MPI backend, world_size")  # ours checks the values
    if launch.started_by_mpitrain():
        _replace_default("cpu")  # Lightning looks it up before `init_process_group`
        _wrap_gloo_only_functions()  # before the program imports them by name
    if config.trace_directory():
        _trace_ddp_models()


@cache
def _trace_ddp_models() -> Any:
    """Trace every DistributedDataParallel that is constructed from here on; return the handle."""
    import torch

    from mpitrain.utils.torch_compat import skip_function

    def on_submodule(parent: Any, name: str, module: Any) -> None:
        if name == "module" and isinstance(parent, torch.nn.parallel.DistributedDataParallel):
            from mpitrain.backend import tracing

            if "module" not in dict(parent.named_children()):
                tracing.attach(parent, module)

    skip_function(on_submodule)  # dynamo fails on a module under construction
    return torch.nn.modules.module.register_module_module_registration_hook(on_submodule)


def _replace_default(device: str) -> None:
    import torch.distributed as dist

    defaults = dist.Backend.default_device_backend_map
    _torch_defaults.setdefault(device, defaults[device])
    defaults[device] = NAME


def _restore_defaults() -> None:
    import torch.distributed as dist

    dist.Backend.default_device_backend_map.update(_torch_defaults)
    _torch_defaults.clear()


def _rendezvous(original: Any, url: str, **options: Any) -> Iterator[Any]:
    try:
        yield from _connect(original, url, **options)
    finally:  # when `init_process_group` returns
        if launch.started_by_mpitrain() or "mpi4py.MPI" in sys.modules:
            from mpitrain.comm import gloo_exit

            gloo_exit.note_groups()


def _connect(original: Any, url: str, **options: Any) -> Iterator[_Connection]:
    """Yield (store, rank, size) for env://, and choose the backend if the program names none.

    The first of these that applies connects the ranks:

        the caller is not `init_process_group`         `original`, torch's handler
        our backend is named                           `_connect_over_mpi`
        `_may_take_over` is false                      `original`
        no backend is named, and ours suits            `_connect_over_mpi`
        torch lacks an address that all ranks reach    `_connect_over_tcp`
        otherwise                                      `original`, on the loopback if that suffices
    """
    import torch.distributed as dist

    backend = c10d.arguments_of("init_process_group").get("backend")
    if backend is None:  # RPC, for example
        yield from original(url, **options)
        return
    if launch.started_by_mpitrain():
        granted_gpus.check()
    request = _read_request(url)
    is_unnamed = backend == dist.Backend.UNDEFINED
    if is_unnamed:
        _restore_defaults()
    devices = dist.BackendConfig(backend).get_device_backend_map()
    is_ours = set(devices.values()) == {NAME}
    if is_ours:
        _check_child(request.rank, request.size)
    elif not _may_take_over(request):
        yield from original(url, **options)
        return
    from mpitrain.comm import rendezvous, world

    me = launch.identity()
    mpi_size = world.current().size if world.is_initialized() else me.size
    timeout = options.get("timeout")
    if is_ours or (is_unnamed and _suits_our_backend(request, mpi_size)):
        yield _connect_over_mpi(request, timeout, devices=devices, is_ours=is_ours)
    elif _needs_address(request):
        yield _connect_over_tcp(request, timeout)
    else:
        with rendezvous.loopback_server(_loopback_port(request.rank_or(me.rank))):
            yield from original(url, **options)


def _may_take_over(request: _EnvRequest) -> bool:
    """Return whether we may connect the ranks of a program that does not name our backend."""
    if launch.started_by_mpitrain():
        return True
    return launch.by_mpi() and not request.is_complete


def _suits_our_backend(request: _EnvRequest, mpi_size: int) -> bool:
    """Return whether the program asks for all MPI ranks, and has no GPU."""
    import torch

    return request.size in (None, mpi_size) and not torch.accelerator.is_available()


def _needs_address(request: _EnvRequest) -> bool:
    """Return whether the program asks for all launched ranks, and MPI must tell them the address.

    It must if torch's variables are incomplete, and on several nodes if we have set MASTER_ADDR.
    """
    me = launch.identity()
    if request.size not in (None, me.size):
        return False
    if not request.is_complete:
        return True
    return launch.address_is_ours() and me.size > me.local_size


def _connect_over_mpi(
    request: _EnvRequest, timeout: timedelta | None, *, devices: Iterable[str], is_ours: bool
) -> _Connection:
    """Open the world, and check the ranks that the program asks for. Collective.

    Our backend needs MPI's ranks. If it is not named, it becomes the default for `devices` when
    the program asks for those; with the same ranks in another order, torch's default stays.
    """
    from mpitrain.comm import rendezvous

    comm = _open_world(timeout)
    rank = request.rank_or(comm.rank)
    ranks = comm.all_gather_object(rank)  # so that all ranks decide alike
    mpi_ranks = list(range(comm.size))
    if is_ours or sorted(ranks) != mpi_ranks:
        for mpi_rank, requested in enumerate(ranks):
            _check_request(requested, request.size, mpi_rank, comm.size)
    elif ranks == mpi_ranks:
        # without a GPU, torch still goes by the accelerator that it was compiled for
        for device in {"cpu", *devices}:
            _replace_default(device)
    return rendezvous.store_of(comm), rank, comm.size


def _connect_over_tcp(request: _EnvRequest, timeout: timedelta | None) -> _Connection:
    """Open torch's TCP store, whose address rank 0 sends over MPI. Collective."""
    from mpitrain.comm import rendezvous, world

    mpi = world.connect(timeout=_seconds(timeout))  # no engine: the program uses gloo or NCCL
    store = rendezvous.tcp_store(mpi.rank, mpi.allgather)
    return store, request.rank_or(mpi.rank), request.size or mpi.size


def _loopback_port(rank: int) -> int:
    """Return the port that this rank serves for ranks of its own host only, else 0."""
    variables = launch.torch_variables()
    local = launch.address_is_ours() and variables.get("MASTER_ADDR") == "127.0.0.1"
    port = variables.get("MASTER_PORT", "")
    return int(port) if rank == 0 and local and port.isdecimal() else 0


def _read_request(url: str) -> _EnvRequest:
    me = launch.identity()
    variables = launch.torch_variables()
    arguments = {name.upper(): value for name, value in parse_qsl(urlparse(url).query)}
    complete = {"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"} <= {*variables, *arguments}
    if (variables.get("RANK"), variables.get("WORLD_SIZE")) == (str(me.rank), str(me.size)):
        variables = {}  # they repeat the launcher, and say nothing about `mpitrain.init(comm)`
    rank, size = ((variables | arguments).get(name) for name in ("RANK", "WORLD_SIZE"))
    return _EnvRequest(
        rank=int(rank) if rank else None, size=int(size) if size else None, is_complete=complete
    )


def _check_request(rank: int | None, size: int | None, mpi_rank: int, mpi_size: int) -> None:
    if rank not in (None, mpi_rank) or size not in (None, mpi_size):
        raise UsageError(
            f"init_process_group got rank={rank}, world_size={size} (as arguments, or from RANK "
            f"and WORLD_SIZE) on MPI rank {mpi_rank} of {mpi_size}; start one process per rank "
            "with `mpitrain launch` and leave both out, or pass backend='gloo'"
        )


def _check_child(rank: int | None, size: int | None) -> None:
    """Check a child process before MPI_Init, where it would claim the place of its parent."""
    if launch.is_child():
        parent = launch.identity()
        _check_request(rank, size, parent.rank, parent.size)


def _open_world(timeout: timedelta | None) -> Communicator:
    launch.load_mpi(timeout=_seconds(timeout))  # else the import starts MPI, without deadlines
    from mpitrain.backend import members

    return members.open_world(None if timeout is None else timeout.total_seconds()).comm


class ProcessGroupMPI:
    """Replaces the class that torch lacks when it is built without MPI."""

    @staticmethod
    def create(ranks: list[int]) -> Any:
        """Return the group of `ranks`, or of all ranks if it is empty; None on non-members."""
        timeout = c10d.arguments_of("_new_process_group_helper").get("timeout")
        call = c10d.arguments_of("init_process_group")
        if not call or call["world_size"] == 0:  # a common placeholder with this backend
            return _create_group("mpi", ranks, timeout)
        rank, size = (None if call[name] == -1 else call[name] for name in ("rank", "world_size"))
        _check_child(rank, size)
        group = _create_group("mpi", ranks, timeout)
        _check_request(rank, size, group.rank(), group.size())
        return group


def _create_backend(options: Any, _: Any) -> Any:
    ranks = list(options.global_ranks_in_group)
    if not ranks:
        _check_child(options.group_rank, options.group_size)
    group = _create_group(NAME, ranks, options.timeout)
    _check_request(options.group_rank, options.group_size, group.rank(), group.size())
    return group


def _create_group(name: str, ranks: list[int], timeout: timedelta | None) -> Any:
    import torch.distributed as dist
    from torch.distributed.constants import default_pg_timeout

    launch.load_mpi(timeout=_seconds(timeout))  # else the import starts MPI, without deadlines
    from mpitrain.backend import members
    from mpitrain.backend.process_group import RankSetGroup
    from mpitrain.utils import private_names, torch_compat

    private_names.require(torch_compat.BACKEND)
    private_names.is_available(torch_compat.RARE_CALLS)
    _wrap_gloo_only_functions()
    if trace.started():  # by mpitrain.init(trace=...)
        _trace_ddp_models()
    devices = c10d.arguments_of("_new_process_group_helper").get("backend_config")
    if devices is not None and len(set(devices.get_device_backend_map().values())) > 1:
        raise UsageError(
            f"backend={str(devices)!r}: torch would give tensors of every device to "
            f'{name}; make two groups, such as init_process_group("nccl") and '
            f"new_group(backend={name!r})"
        )
    seconds = None if timeout is None else timeout.total_seconds()
    if not ranks:
        own_timeout = None if timeout == default_pg_timeout else timeout
        return RankSetGroup(members.open_world(seconds), name, _seconds(own_timeout))
    everyone = members.get_world(seconds)
    comm = everyone.comm
    if dist.is_initialized():  # `ranks` are those of the default group, which may be gloo's
        _check_request(dist.get_rank(), dist.get_world_size(), comm.rank, comm.size)
    if comm.rank not in ranks:
        return None
    own_timeout = c10d.arguments_of("new_group").get("timeout")
    return RankSetGroup(
        members.acquire_subset(everyone, ranks, seconds), name, _seconds(own_timeout)
    )


def _seconds(timeout: timedelta | None) -> float | None:
    """Return the seconds of a given timeout, which MPITRAIN_TIMEOUT overrides."""
    return None if timeout is None else config.timeout_or(timeout.total_seconds())


@cache
def _wrap_gloo_only_functions() -> None:
    c10d.wrap_function("monitored_barrier", _monitored_barrier)
    c10d.wrap_function("_register_builtin_comm_hook", _register_builtin_hook)


def _monitored_barrier(
    original: Any, group: Any = None, timeout: Any = None, wait_all_ranks: bool = False
) -> Any:
    """Extend torch's monitored_barrier, which accepts only gloo, to our groups."""
    import torch.distributed as dist

    ours: Any = group if group is not None else dist.group.WORLD
    if getattr(ours, "rank_set", None) is None:
        return original(group, timeout, wait_all_ranks)
    return ours.monitored_barrier(timeout, wait_all_ranks)


def _register_builtin_hook(original: Any, reducer: Any, kind: Any) -> None:
    """Replace DDP's built-in C++ hooks, which expect gloo's futures, by their Python versions."""
    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    from mpitrain.utils import torch_compat

    call = c10d.arguments_of("_register_builtin_comm_hook", "torch.nn.parallel.distributed")
    group = getattr(call.get("self"), "process_group", None)
    if getattr(group, "rank_set", None) is None:
        return original(reducer, kind)
    hooks = {
        dist.BuiltinCommHookType.ALLREDUCE: default_hooks.allreduce_hook,
        dist.BuiltinCommHookType.FP16_COMPRESS: default_hooks.fp16_compress_hook,
    }
    torch_compat.register_hook(reducer, group, hooks[kind])
