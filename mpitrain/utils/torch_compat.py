"""Every private name of torch that mpitrain uses; a test checks that the installed torch has them.

Importing this loads no more of torch than `import torch` does. Registering the backend must not
depend on it, and uses `backend/c10d.py` instead. FSDP2's are in `optim/hooks/fsdp_internals.py`.
"""

import contextlib
import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch
from torch._functorch.pyfunctorch import temporarily_clear_interpreter_stack
from torch.nn.modules.batchnorm import _BatchNorm as AnyBatchNorm
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

__all__ = ["AnyBatchNorm", "TorchDispatchMode", "temporarily_clear_interpreter_stack"]
__all__ += ["tree_leaves", "tree_map"]

# Private attributes, by owner. They are accessed in place, because a wrapper would cost time.
ATTRIBUTES = {
    "step of an optimizer's class": ("hooked", "__wrapped__"),
    "step of an optimizer with a scheduler": ("_wrapped_by_lr_sched",),
    "optimizer": ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"),
    "chain of schedulers": ("_schedulers",),
    "loop over a DataLoader": ("_num_yielded", "_sampler_iter", "_next_data", "_dataset"),
    "compiled module": ("_compiled_call_impl",),
    "module": ("__getstate__", "_parameters", "_buffers", "_modules"),
    "module with hooks": ("_forward_hooks", "_forward_pre_hooks"),
    "scaler": ("_scale", "_growth_tracker", "_per_optimizer_states"),
    "rendezvous module": ("_rendezvous_handlers",),
    "view": ("_use_count", "_base", "_version"),
}

# Autograd
current_graph_task_id = torch._C._current_graph_task_id  # -1 outside backward
queue_callback = torch.autograd.Variable._execution_engine.queue_callback
RUN_BACKWARD = torch.autograd.graph._engine_run_backward.__code__
SCALED_STEP = torch.amp.GradScaler._maybe_opt_step.__code__
SCALER_STEP = torch.amp.GradScaler.step.__code__

# Storage
storage_use_count = torch._C._storage_Use_Count  # takes the _cdata of a storage
storage_from_pointer = torch._C._construct_storage_from_data_pointer
extract_tensors = torch._jit_internal._extract_tensors  # as a future with devices does

# Tensor subclasses
disable_torch_function = torch._C.DisableTorchFunctionSubclass
disabled_torch_function = torch._C._disabled_torch_function_impl
wrapper_subclass = torch.Tensor._make_wrapper_subclass
forbid_data_ptr = torch._C._set_throw_on_mutable_data_ptr
unscale = torch.ops.aten._amp_foreach_non_finite_check_and_unscale_.default


def top_function_mode() -> Any:
    depth = torch._C._len_torch_function_stack()
    return torch._C._get_function_stack_at(depth - 1) if depth else None


def top_dispatch_mode() -> Any:
    depth = torch._C._len_torch_dispatch_stack()
    return torch._C._get_dispatch_stack_at(depth - 1) if depth else None


# State dicts
EXTRA_STATE = torch.nn.modules.module._EXTRA_STATE_KEY_SUFFIX
RECOMPUTED_PREFIX = "_checkpoint_wrapped_module."  # in the names of modules, not in a state dict


def unwrapped_name(name: str) -> str:
    """Return a name without the parts that torch.compile and activation checkpointing add."""
    return name.replace("_orig_mod.", "").replace(RECOMPUTED_PREFIX, "")


def persistent_buffer_names(module: torch.nn.Module) -> list[str]:
    """Return the names of the module's own saved buffers, also of those that are still None."""
    names = module._buffers.keys()  # of a scripted module it is no dict
    return [name for name in names if name not in module._non_persistent_buffers_set]


def module_metadata(state_dict: Any) -> Any:
    return getattr(state_dict, "_metadata", None)


def set_module_metadata(state_dict: Any, metadata: Any) -> None:
    state_dict._metadata = metadata


def load_functions(module: torch.nn.Module) -> list[Any]:
    """Return the method and the hooks that `load_state_dict` calls for this module."""
    before = [getattr(hook, "hook", hook) for hook in module._load_state_dict_pre_hooks.values()]
    return [*before, module._load_from_state_dict, *module._load_state_dict_post_hooks.values()]


# torch.compile
eval_frame_callback = torch._C._dynamo.eval_frame.get_eval_frame_callback
disable_dynamo = torch._disable_dynamo  # torch.compiler.disable without importing dynamo


def skip_code(code: CodeType) -> None:
    """Make dynamo skip `code`, and check the guards of each parameter on every call.

    Before 2.12 it assumes that a parameter and its class are unchanged while its dict is, so
    compiled code would read a parameter whose update is in flight.
    """
    dynamo = torch._dynamo
    dynamo.eval_frame.skip_code(code)
    if torch.__version__ < "2.12":  # a TorchVersion, which compares numbers
        dynamo.config.skip_tensor_guards_with_matching_dict_tags = False


def skip_methods(*classes: type) -> None:
    """Make dynamo skip the methods of `classes` and everything that they call."""
    dynamo = torch._dynamo
    skip = dynamo.types.FrameExecStrategy(*[dynamo.types.FrameAction.SKIP] * 2)
    for method in (value for cls in classes for value in vars(cls).values()):
        if isinstance(method, FunctionType):
            dynamo.eval_frame.set_code_exec_strategy(method.__code__, skip)


def is_compiled(module: torch.nn.Module) -> bool:
    frames = sys.modules.get("torch._dynamo.eval_frame")
    return frames is not None and isinstance(module, frames.OptimizedModule)


@contextlib.contextmanager
def not_compiling() -> Iterator[None]:
    """Make `is_compiling()` false in the block, because optimizers compute differently under it."""
    flag, key = "_is_compiling_flag", "torch.compiler.is_compiling"
    previous = getattr(torch.compiler, flag, None)  # from 2.16 on each thread has its own
    if previous is not None:
        setattr(torch.compiler, flag, False)
    elif compiles := torch._C._is_key_in_tls(key):
        torch._C._remove_obj_from_tls(key)
    try:
        yield
    finally:
        if previous is not None:
            setattr(torch.compiler, flag, previous)
        elif compiles:
            torch._C._stash_obj_in_tls(key, True)


# torch.distributed
# Typed as Any, because the overloads of their C++ methods do not fit a Python subclass.
ProcessGroup: Any = torch.distributed.ProcessGroup if torch.distributed.is_available() else object
Work: Any = torch.distributed.Work if torch.distributed.is_available() else object
profiler_enabled = torch.autograd._profiler_enabled
_unlisted_stores: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()  # by subgroup


def had_process_group() -> bool:
    """Return whether `init_process_group` has succeeded, even if its group is destroyed."""
    dist = torch.distributed
    return dist.is_available() and getattr(dist.distributed_c10d, "_backend", None) is not None


def gloo_groups() -> dict[Any, Any]:
    """Return the store of each process group that uses gloo and has not been destroyed."""
    if not torch.distributed.is_available():
        return {}
    configs = torch.distributed.distributed_c10d._world.pg_backend_config.items()
    return {group: store_of(group) for group, config in configs if "cpu:gloo" in config}


def store_of(group: Any) -> Any:
    return _unlisted_stores.get(group) or torch.distributed.distributed_c10d._world.pg_map[group][1]


def consolidated_shards(zero: Any) -> list[Any]:
    """Return each rank's optimizer state, if ZeRO was last consolidated on this rank."""
    return [shard["state"] for shard in zero._all_state_dicts]


def begin_record(name: str, tensors: list[torch.Tensor]) -> Any:
    """Open a range in the running profiler, which may record the shapes of `tensors`."""
    return torch.autograd._record_function_with_args_enter(name, *tensors)


def end_record(record: Any, future: Any) -> None:
    """Close the range when `future` completes, in the thread that completes it."""
    with disable_torch_function():
        torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(record, future)


def nccl_group(store: Any, rank: int, size: int, seconds: float) -> Any:
    """Return an unregistered NCCL process group. It connects in its first collective."""
    nccl = torch.distributed.ProcessGroupNCCL
    options = nccl.Options()
    options._timeout = timedelta(seconds=seconds)
    return _group_of(nccl(store, rank, size, options), store, "cuda", "NCCL")


def gloo_group(like: Any, connect_seconds: float) -> Any:
    """Return an unregistered gloo group with the ranks and timeout of an NCCL group. Collective."""
    dist = torch.distributed
    store = dist.PrefixStore("mpitrain gloo", store_of(like))
    timeout = like._get_backend(torch.device("cuda")).options._timeout
    # In torch 2.8, collectives keep the timeout of the constructor.
    connect = timeout if torch.__version__ < "2.9" else timedelta(seconds=connect_seconds)
    gloo = dist.ProcessGroupGloo(store, like.rank(), like.size(), connect)
    gloo._set_default_timeout(timeout)
    return _group_of(gloo, store, "cpu", "GLOO")


def subgroup(parent: Any, ranks: list[int], name: Any) -> Any:
    """Return a group of these global `ranks`, with the backend and timeout of `parent`.

    Only they call it, with a `name` that no other group has. `new_group` cannot do that: its names
    depend on the groups that each rank has made, and it may split the default group's communicator.
    """
    c10d, world = torch.distributed.distributed_c10d, torch.distributed.group.WORLD
    assert world is not None
    backend, store = c10d._world.pg_map[parent]
    place = len(ranks), ranks.index(world.rank()), ranks, backend, store, name
    timeout = _timeout_of(parent) or c10d._get_default_timeout(c10d.Backend(backend))
    device, world.bound_device_id = world.bound_device_id, None  # which would ask for that split
    try:
        group, _ = c10d._new_process_group_helper(*place, timeout=timeout)
    finally:
        world.bound_device_id = device
    c10d._world.pg_group_ranks[group] = {rank: index for index, rank in enumerate(ranks)}
    if parent.size() < world.size():
        # torch derives some names from its number of groups, which must stay equal on all ranks.
        # The default group's end then only frees this one.
        del c10d._world.pg_names[group]
        _, _unlisted_stores[group] = c10d._world.pg_map.pop(group)
        for each in set(map(group._get_backend, group._device_types)):
            weakref.finalize(group, each.shutdown).atexit = False
    return group


def _timeout_of(group: Any) -> timedelta | None:
    with contextlib.suppress(AttributeError, IndexError):  # neither gloo nor NCCL
        backend = group._get_backend(group._device_types[0])
        timeout: timedelta = getattr(backend, "wrapped_pg", backend).options._timeout
        return timeout
    return None


def _group_of(backend: Any, store: Any, device: str, name: str) -> Any:
    group = ProcessGroup(store, backend.rank(), backend.size())
    kind = getattr(ProcessGroup.BackendType, name)
    group._set_default_backend(kind)
    group._register_backend(torch.device(device), kind, backend)
    return group


def has_python_reducer(ddp: Any) -> bool:
    return getattr(ddp, "_use_python_reducer", False)


def active_ddp() -> Any:
    """Return the DistributedDataParallel wrapper whose forward is running, or None."""
    return torch.nn.parallel.DistributedDataParallel._get_active_ddp_module()


def to_cpu(tree: Any) -> Any:
    """Return nested dicts, lists and tuples with their tensors on the CPU."""
    return tree_map(lambda x: x.cpu() if torch.is_tensor(x) else x, tree)


def has_noop_hook(ddp: Any) -> bool:
    """Return whether torch's `noop_hook` has replaced the all-reduce of a DDP wrapper."""
    from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

    return any(hook is noop_hook for hook, _ in ddp._comm_hooks)


def called_from_checkpoint() -> bool:
    """Return whether torch.distributed.checkpoint is on the call stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torch.distributed.checkpoint."):
            return True
        frame = frame.f_back
    return False


def register_hook(reducer: Any, state: Any, hook: Callable[..., Any]) -> None:
    """Register hook(state, bucket) as the communication hook of a DDP reducer."""
    torch.distributed._register_comm_hook(reducer, state, hook)


def is_out_of_batches(ddp: Any) -> bool:
    """Return whether `join` has called the hook of a DDP model in place of a backward."""
    return ddp._join_config.enable and current_graph_task_id() == -1


# DataLoader
def has_running_workers(loader: Any) -> bool:
    return loader.persistent_workers and getattr(loader, "_iterator", None) is not None


def wrap_worker_init(loop: Any, args: tuple[Any, ...], wrapper: Any) -> tuple[Any, ...] | None:
    """Return the `args` with which a worker's `loop` calls wrapper(worker_init_fn, worker).

    None for a loop that is unlike those of torch and torchdata.
    """
    call = inspect.signature(loop).bind(*args)
    if "init_fn" not in call.arguments:
        return None
    call.arguments["init_fn"] = functools.partial(wrapper, call.arguments["init_fn"])
    return call.args
