"""Every private name of torch that mpitrain uses, with the feature that needs it.

Importing this loads no more of torch than `import torch` does, and no missing name fails it. Two
kinds of names are only declared here: the methods that we override, and those of `backend/c10d.py`
and `runtime/loader_workers.py`, which run before torch is imported.
"""

import contextlib
import functools
import inspect
import sys
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator
from datetime import timedelta
from operator import attrgetter
from types import CodeType, FrameType, FunctionType, SimpleNamespace
from typing import Any

import torch

from mpitrain.utils.private_names import Function, declare, getter, lookup, needs

# Features that need several names.
OVERLAP = "reducing gradients during backward"
DEFERRED = "a schedule that defers or shards updates"
SCALING = "a GradScaler with local steps"
LOADERS = "resuming a Sampler without batches()"
LOADING = "loading a model"
BATCH_NORM = "SyncBatchNorm"
BACKEND = "the torch.distributed backend"
RARE_CALLS = "coalescing, receiving from any rank or a built-in hook of DDP"
FSDP = "a method under FSDP2"

tree_leaves = lookup("finding tensors in containers", "torch.utils._pytree.tree_leaves")
tree_map = lookup("converting tensors in containers", "torch.utils._pytree.tree_map")

# Autograd
current_graph_task_id = lookup(OVERLAP, "torch._C._current_graph_task_id")  # -1 outside backward
queue_callback = lookup(OVERLAP, "torch.autograd.Variable._execution_engine.queue_callback")
current_autograd_node = lookup(OVERLAP, "torch._C._current_autograd_node")  # None outside backward
_run_backward = lookup(OVERLAP, "torch.autograd.graph._engine_run_backward")
RUN_BACKWARD = getattr(_run_backward, "__code__", None)

# Tensors and storage
version_of = getter("noticing changed tensors", "torch.Tensor._version")
base_of = getter("autograd through collectives", "torch.Tensor._base")
storage_id = getter(OVERLAP, "torch.UntypedStorage._cdata")
storage_use_count = lookup(OVERLAP, "torch._C._storage_Use_Count")  # takes a `storage_id`
storage_from_pointer = lookup("sharing GPU memory", "torch._C._construct_storage_from_data_pointer")
extract_tensors = lookup("futures of any GPU object", "torch._jit_internal._extract_tensors")
use_count = lookup("sharing buffers", "torch.Tensor._use_count")

# The type that autograd gives a parameter's gradient; None for any.
grad_dtype_of = attrgetter("grad_dtype")


def gradient_dtype(param: torch.Tensor) -> torch.dtype:
    """Return a type that `param.grad` may have."""
    return grad_dtype_of(param) or param.dtype


def casting_optimizer_state() -> contextlib.AbstractContextManager[Any]:
    """For a caller that restores the state's dtypes after a load. torch 2.16 warns of the cast."""
    return getattr(torch.optim, "preserve_state_dtype_on_load", contextlib.nullcontext)(False)


# Tensor subclasses
disable_torch_function = lookup(DEFERRED, "torch._C.DisableTorchFunctionSubclass")
disabled_torch_function = lookup(DEFERRED, "torch._C._disabled_torch_function_impl")
wrapper_subclass = lookup(DEFERRED, "torch.Tensor._make_wrapper_subclass")
forbid_data_ptr = lookup(DEFERRED, "torch._C._set_throw_on_mutable_data_ptr")
unscale = lookup(DEFERRED, "torch:ops.aten._amp_foreach_non_finite_check_and_unscale_.default")
TorchDispatchMode = lookup(DEFERRED, "torch.utils._python_dispatch.TorchDispatchMode")
top_dispatch_mode = lookup(DEFERRED, "torch.utils._python_dispatch._get_current_dispatch_mode")
top_function_mode = lookup(DEFERRED, "torch.overrides._get_current_function_mode")
temporarily_clear_interpreter_stack = lookup(
    DEFERRED, "torch._functorch.pyfunctorch.temporarily_clear_interpreter_stack"
)
TENSOR_METADATA = "_version", "_backward_hooks", "_post_accumulate_grad_hooks"  # reads no values

# Optimizers, schedulers and the GradScaler
_SCHEDULERS = "torch.optim.lr_scheduler"
step_pre_hooks = getter(DEFERRED, "torch.optim.Optimizer()._optimizer_step_pre_hooks")
step_post_hooks = getter(DEFERRED, "torch.optim.Optimizer()._optimizer_step_post_hooks")
declare(DEFERRED, "torch.optim.Optimizer()", "hooked")  # marks the wrapper that calls them
declare(DEFERRED, f"{_SCHEDULERS}.LRScheduler()", "_wrapped_by_lr_sched _opt_called")
declare(SCALING, "torch.amp.GradScaler()", "_step_supports_amp_scaling")  # our hook
scale_of = getter(SCALING, "torch.amp.GradScaler()._scale")
growth_tracker_of = getter(SCALING, "torch.amp.GradScaler()._growth_tracker")
scaler_states = getter(SCALING, "torch.amp.GradScaler()._per_optimizer_states")


@needs("comparing loss scales", "torch.amp.GradScaler()", "_scale", default=None)
def scale_if_any(scaler: Any) -> Any:
    return getattr(scaler, "_scale", None)  # a disabled scaler has none


def drop_step_hooks(copy: Any) -> None:
    copy._optimizer_step_pre_hooks = copy._optimizer_step_post_hooks = OrderedDict()


def without_hooks(step: Any) -> Any:
    """Return an optimizer class's `step` without the wrapper that calls its hooks."""
    return step.__wrapped__ if getattr(step, "hooked", False) else step


def is_added_by_torch(name: str, value: Any) -> bool:
    """Return whether this attribute of an optimizer holds hooks or a scheduler's wrapper."""
    return name.startswith("_optimizer_") or getattr(value, "_wrapped_by_lr_sched", False)


def mark_stepped(optimizer: Any) -> None:
    """Keep a scheduler from warning that it steps before the optimizer."""
    optimizer._opt_called = True


@needs("resuming chained schedulers", f"{_SCHEDULERS}.SequentialLR()", "_schedulers", default=())
def chained_schedulers(scheduler: Any) -> Any:
    return getattr(scheduler, "_schedulers", ())


# Modules
AnyBatchNorm = lookup(BATCH_NORM, "torch.nn.modules.batchnorm._BatchNorm")
declare(BATCH_NORM, "torch.nn.modules.batchnorm._BatchNorm", "_check_input_dim")  # our hook
FORWARD_HOOKS, CHILDREN = ("_forward_pre_hooks", "_forward_hooks"), "_modules"  # in its __dict__
STATE_DICT_HOOKS, STATE_DICT_POST_HOOKS = "_state_dict_pre_hooks", "_state_dict_hooks"
declare(OVERLAP, "torch.nn.Module()", "_forward_pre_hooks _forward_hooks _modules")
declare(OVERLAP, "torch.nn.Module()", "_state_dict_pre_hooks _state_dict_hooks")
PARAMETERS, COMPILED_CALL = "_parameters", "_compiled_call_impl"
declare(DEFERRED, "torch.nn.Module()", "_parameters _compiled_call_impl")

# State dicts. Saved files hold these names, so torch cannot change them unnoticed.
EXTRA_STATE, COMPILED_CHILD = "_extra_state", "_orig_mod"
RECOMPUTED_PREFIX = "_checkpoint_wrapped_module."  # in the names of modules, not in a state dict
declare("saving the versions of modules", "torch.nn.Module()", "_metadata")


def unwrapped_name(name: str) -> str:
    """Return a name without the parts that torch.compile and activation checkpointing add."""
    return name.replace(f"{COMPILED_CHILD}.", "").replace(RECOMPUTED_PREFIX, "")


@needs("sharing buffers", "torch.nn.Module()", "_buffers _non_persistent_buffers_set")
def persistent_buffer_names(module: torch.nn.Module) -> list[str]:
    """Return the names of the module's own saved buffers, also of those that are still None."""
    names = module._buffers.keys()  # of a scripted module it is no dict
    return [name for name in names if name not in module._non_persistent_buffers_set]


def module_metadata(state_dict: Any) -> Any:
    return getattr(state_dict, "_metadata", None)


def set_module_metadata(state_dict: Any, metadata: Any) -> None:
    state_dict._metadata = metadata


declare(LOADING, "torch.nn.Module()", "_load_state_dict_pre_hooks _load_state_dict_post_hooks")


@needs(LOADING, "torch.nn.Module", "_load_from_state_dict")
def load_functions(module: torch.nn.Module) -> list[Any]:
    """Return the method and the hooks that `load_state_dict` calls for this module."""
    before = [getattr(hook, "hook", hook) for hook in module._load_state_dict_pre_hooks.values()]
    return [*before, module._load_from_state_dict, *module._load_state_dict_post_hooks.values()]


# torch.compile
COMPILING, _FRAMES = "keeping torch.compile out of hooks", "torch._dynamo.eval_frame"
eval_frame_callback = lookup(COMPILING, "torch._C._dynamo.eval_frame.get_eval_frame_callback")
set_eval_frame = lookup(COMPILING, "torch._C._dynamo.eval_frame.set_eval_frame")
# The same as the public function, which takes a second to import dynamo.
disable_dynamo = lookup("a fast import", "torch._disable_dynamo", torch.compiler.disable)


@needs(COMPILING, _FRAMES, "skip_code OptimizedModule")
def skip_code(code: CodeType) -> None:
    """Make dynamo skip `code`, and check the guards of each parameter on every call.

    Before 2.12 it assumes that a parameter and its class are unchanged while its dict is, so
    compiled code would read a parameter whose update is in flight.
    """
    dynamo = torch._dynamo
    dynamo.eval_frame.skip_code(code)
    if torch.__version__ < "2.12":  # a TorchVersion, which compares numbers
        dynamo.config.skip_tensor_guards_with_matching_dict_tags = False


SKIPPING, _C_FRAMES = "compiling functions that communicate", "torch._C._dynamo.eval_frame"


@needs(SKIPPING, _C_FRAMES, "set_code_exec_strategy _FrameExecStrategy _FrameAction", default=None)
def skip_function(function: Callable[..., Any], recursive: bool = True) -> None:
    """Make dynamo skip `function` and what it calls, except as a part of its caller's trace."""
    frames: Any = torch._C._dynamo.eval_frame
    own = frames._FrameAction.SKIP
    callees = own if recursive else frames._FrameAction.DEFAULT
    frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(own, callees))


def never_compile(function: Function, recursive: bool = True) -> Function:
    """Mark `function` so that dynamo traces neither it nor what it calls, and return it.

    It acts like `torch.compiler.disable`, but adds no wrapper, and so costs no time in a call.
    """
    original = inspect.unwrap(function)  # a decorator's code also serves the user's functions
    skip_function(original, recursive)
    for each in function, original:
        vars(each)["_torchdynamo_disable"] = True  # or a caller's trace would include it
    return function


def skip_methods(*classes: type) -> None:
    """Apply `skip_function` to the methods of `classes`."""
    for method in (value for cls in classes for value in vars(cls).values()):
        if isinstance(method, FunctionType):
            skip_function(method)


_AUTOGRAD = "torch._dynamo.compiled_autograd"
declare("refusing compiled autograd", _AUTOGRAD, "in_compiled_autograd_region")


def in_compiled_autograd() -> bool:
    """Return whether compiled autograd runs this backward. It drops what `queue_callback` gets."""
    return getattr(sys.modules.get(_AUTOGRAD), "in_compiled_autograd_region", False)


def has_optimizer_in_backward(param: torch.Tensor) -> bool:
    """Return whether torch's `_apply_optimizer_in_backward` was applied to `param`."""
    return hasattr(param, "_in_backward_optimizers")


def is_compiled(module: torch.nn.Module) -> bool:
    frames = sys.modules.get(_FRAMES)
    return frames is not None and isinstance(module, frames.OptimizedModule)


def compile_callbacks() -> Any:
    """Return dynamo's registry of callbacks, or None if dynamo is not in use."""
    return _callback_handler() if "torch._dynamo" in sys.modules else None


@needs("waiting longer for a compilation", "torch._dynamo", "callback_handler", default=None)
def _callback_handler() -> Any:
    return torch._dynamo.callback_handler


if not hasattr(torch.compiler, "_is_compiling_flag"):
    declare(DEFERRED, "torch._C", "_is_key_in_tls _remove_obj_from_tls _stash_obj_in_tls")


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
profiler_enabled = lookup("profiling the backend", "torch.autograd._profiler_enabled", bool)
_unlisted_stores: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()  # by subgroup
_C10D, _GROUP = "torch.distributed.distributed_c10d", "torch.distributed.ProcessGroup"
_DDP = "torch.nn.parallel.distributed.DistributedDataParallel"
declare(BACKEND, _C10D, "_new_process_group_helper _MPI_AVAILABLE")
declare(BACKEND, "torch.distributed.rendezvous", "_rendezvous_handlers")
set_unwrap_func = lookup(BACKEND, "torch.futures.Future._set_unwrap_func")
declare(BACKEND, "torch.Tensor", "_make_wrapper_subclass")
declare(BACKEND, "torch._C", "_disabled_torch_function_impl _current_graph_task_id")
declare(BACKEND, _GROUP, "_device_types _get_backend")  # our hooks, as are the next
declare(BACKEND, _GROUP, "_allgather_base|all_gather_single")
declare(BACKEND, _GROUP, "_reduce_scatter_base|reduce_scatter_single")
declare(RARE_CALLS, _GROUP, "_start_coalescing _end_coalescing")
declare(RARE_CALLS, "torch.distributed.Work", "_source_rank")
declare(RARE_CALLS, "torch.distributed", "_register_builtin_comm_hook")
register_hook = lookup(RARE_CALLS, "torch.distributed._register_comm_hook")
NCCL, SUBGROUPS = "NCCL", "splitting a process group"
for _feature in NCCL, SUBGROUPS:
    declare(_feature, "torch._C._distributed_c10d.Backend.Options", "_timeout")
    declare(_feature, _C10D, "_world")


def had_process_group() -> bool:
    """Return whether `init_process_group` has succeeded, even if its group is destroyed."""
    dist = torch.distributed
    return dist.is_available() and getattr(dist.distributed_c10d, "_backend", None) is not None


@needs("closing gloo at exit", f"{_C10D}._world", "pg_backend_config pg_map", default={})
def gloo_groups() -> dict[Any, Any]:
    """Return the store of each process group that uses gloo and has not been destroyed."""
    configs = torch.distributed.distributed_c10d._world.pg_backend_config.items()
    return {group: store_of(group) for group, config in configs if "cpu:gloo" in config}


@needs(NCCL, f"{_C10D}._world", "pg_backend_config")
def nccl_groups() -> list[Any]:
    """Return the registered process groups that use NCCL. Any thread may call it."""
    configs = torch.distributed.distributed_c10d._world.pg_backend_config.copy()
    return [group for group, config in configs.items() if "nccl" in config]


@needs("the store of a process group", f"{_C10D}._world", "pg_map")
def store_of(group: Any) -> Any:
    return _unlisted_stores.get(group) or torch.distributed.distributed_c10d._world.pg_map[group][1]


@needs("saving ZeRO", "torch.distributed.optim.ZeroRedundancyOptimizer()", "_all_state_dicts")
def consolidated_shards(zero: Any) -> list[Any]:
    """Return each rank's optimizer state, if ZeRO was last consolidated on this rank."""
    return [shard["state"] for shard in zero._all_state_dicts]


declare("profiling the backend", "torch:ops.profiler", "_call_end_callbacks_on_jit_fut")


@needs("profiling the backend", "torch.autograd", "_record_function_with_args_enter")
def begin_record(name: str, tensors: list[torch.Tensor]) -> Any:
    """Open a range in the running profiler, which may record the shapes of `tensors`."""
    return torch.autograd._record_function_with_args_enter(name, *tensors)


def end_record(record: Any, future: Any) -> None:
    """Close the range when `future` completes, in the thread that completes it."""
    with disable_torch_function():
        torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(record, future)


@needs(NCCL, _GROUP, "_set_default_backend _register_backend")
def nccl_group(store: Any, rank: int, size: int, seconds: float, device: torch.device) -> Any:
    """Return an unregistered NCCL process group. It connects in its first collective."""
    nccl = torch.distributed.ProcessGroupNCCL
    options = nccl.Options()
    options._timeout = timedelta(seconds=seconds)
    if hasattr(options, "lazy_init"):  # or torch 2.16 connects at once, on a GPU that it guesses
        options.lazy_init = True
    return _group_of(nccl(store, rank, size, options), store, device, "NCCL")


@needs(NCCL, "torch.distributed.ProcessGroupGloo", "_set_default_timeout")
def gloo_group(like: Any, connect_seconds: float) -> Any:
    """Return an unregistered gloo group with the ranks and timeout of an NCCL group. Collective."""
    dist = torch.distributed
    store = dist.PrefixStore("mpitrain gloo", store_of(like))
    timeout = like._get_backend(torch.device("cuda")).options._timeout
    connect = timedelta(seconds=connect_seconds)
    gloo = dist.ProcessGroupGloo(store, like.rank(), like.size(), connect)
    gloo._set_default_timeout(timeout)
    return _group_of(gloo, store, torch.device("cpu"), "GLOO")


declare(SUBGROUPS, _GROUP, "_device_types _get_backend")
declare(SUBGROUPS, f"{_C10D}._world", "pg_map pg_names pg_group_ranks")


@needs(SUBGROUPS, _C10D, "_new_process_group_helper")
def subgroup(parent: Any, ranks: list[int], name: Any) -> Any:
    """Return a group of these global `ranks`, with the backend and timeout of `parent`.

    Only they call it, with a `name` that no other group has. `new_group` cannot do that: its names
    depend on the groups that each rank has made, and it may split the default group's communicator.
    """
    c10d, world = torch.distributed.distributed_c10d, torch.distributed.group.WORLD
    assert world is not None
    backend, store = c10d._world.pg_map[parent]
    place = len(ranks), ranks.index(world.rank()), ranks, backend, store, name
    timeout = _timeout_of(parent) or torch.distributed.constants.default_pg_timeout
    device, world.bound_device_id = world.bound_device_id, None  # which would ask for that split
    try:
        group, _ = c10d._new_process_group_helper(*place, timeout=timeout)
    finally:
        world.bound_device_id = device
    assert isinstance(group, torch.distributed.ProcessGroup)  # this rank is a member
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


def _group_of(backend: Any, store: Any, device: torch.device, name: str) -> Any:
    group = ProcessGroup(store, backend.rank(), backend.size())
    kind = getattr(ProcessGroup.BackendType, name)
    group._set_default_backend(kind)
    if device.index is not None:
        group.bound_device_id = device
    group._register_backend(torch.device(device.type), kind, backend)
    return group


@needs("a method under DDP", f"{_DDP}()", "_use_python_reducer _join_config")
def has_python_reducer(ddp: Any) -> bool:
    return getattr(ddp, "_use_python_reducer", False)


# The DistributedDataParallel wrapper whose forward is running, or None.
active_ddp = lookup("noticing a DDP wrapper", f"{_DDP}._get_active_ddp_module", lambda: None)


def to_cpu(tree: Any) -> Any:
    """Return nested dicts, lists and tuples with their tensors on the CPU."""
    return tree_map(lambda x: x.cpu() if torch.is_tensor(x) else x, tree)


@needs("noticing DDP's noop_hook", f"{_DDP}()", "_comm_hooks", default=False)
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


def is_out_of_batches(ddp: Any) -> bool:
    """Return whether `join` has called the hook of a DDP model in place of a backward."""
    return ddp._join_config.enable and current_graph_task_id() == -1


# DataLoader
AnyLoaderIterator = lookup(LOADERS, "torch.utils.data.dataloader._BaseDataLoaderIter")
NEXT_DATA, DATASET = "_next_data", "_dataset"
_ITERATOR = "torch.utils.data.dataloader._MultiProcessingDataLoaderIter()"
declare(LOADERS, _ITERATOR, "_next_data _dataset")
declare("explaining a lost worker", _ITERATOR, "_workers")


# FSDP2. Its public hook runs after the all-reduce between replicas, which we must leave out.
_FSDP = "torch.distributed.fsdp._fully_shard"
declare(FSDP, "torch.Tensor", "_post_accumulate_grad_hooks")
declare(FSDP, "torch.distributed.fsdp.FSDPModule", "_get_fsdp_state")
declare(FSDP, f"{_FSDP}._fsdp_state.FSDPState()", "_fsdp_param_groups|_fsdp_param_group")
declare(FSDP, f"{_FSDP}._fsdp_param.FSDPParam()", "sharded_param grad_offload_event")
_UNIT = f"{_FSDP}._fsdp_param_group.FSDPParamGroup()"
declare(FSDP, _UNIT, "_all_reduce_hook all_reduce_grads fsdp_params gradient_divide_factor")
declare(FSDP, _UNIT, "mesh_info modules replicate_process_group")


class Unit:
    """Parameters that FSDP2 gathers and reduces together."""

    def __init__(self, group: Any) -> None:
        # A DTensor's own mesh may be an equal one with other process groups, from torch's cache.
        self._group, self.mesh = group, group.mesh_info.mesh
        dim = group.mesh_info.replicate_mesh_dim
        self.replicas = None if dim is None else self.mesh.get_group(dim)
        self._hook = group._all_reduce_hook
        self._own_hook: Any = None
        self.divide_factor = self._own_factor = group.gradient_divide_factor
        self.modules, self.params = group.modules, self._current_params()
        self._forms = [(param.dtype, param.device, param.requires_grad) for param in self.params]

    def _current_params(self) -> list[Any]:
        return [param.sharded_param for param in self._group.fsdp_params]

    @property
    def requires_all_reduce(self) -> bool:
        """What the program has passed to `set_requires_all_reduce`."""
        return self._group.all_reduce_grads

    def stop_all_reduce(self) -> None:
        """Leave each replica its own gradients, scaled so that their mean is FSDP2's result."""
        if self.replicas is None:
            self._group._all_reduce_hook = None
            return
        self._group.mesh_info.replicate_process_group = None
        self._own_factor = self.divide_factor and self.divide_factor / self.replicas.size()
        if self._own_factor and self.mesh.size() == self.replicas.size():
            # With one shard, torch applies the factor once or twice, depending on other options.
            self._own_hook = functools.partial(_divide, self._own_factor, self._hook)
            self._own_factor, self._group._all_reduce_hook = None, self._own_hook
        self._group.gradient_divide_factor = self._own_factor

    def restore_all_reduce(self, average: Callable[[torch.Tensor], object]) -> None:
        """Without a replicate dimension, FSDP2 can only `average` in a hook."""
        if self.replicas is None:
            self._group._all_reduce_hook = average
            return
        self._group.mesh_info.replicate_process_group = self.replicas
        if self._group.gradient_divide_factor is self._own_factor:
            self._group.gradient_divide_factor = self.divide_factor
        if self._own_hook and self._group._all_reduce_hook is self._own_hook:
            self._group._all_reduce_hook = self._hook

    def call_after_reduction(self, function: Callable[[], None]) -> None:
        """Call `function` once, when FSDP2 has reduced all units and waits for the gradients."""
        self._group.fsdp_params[0].grad_offload_event = SimpleNamespace(synchronize=function)

    def find_change(self) -> str:
        """Return what has happened that would let gradients bypass the method, or ""."""
        if self.replicas and self._group.gradient_divide_factor is not self._own_factor:
            return "set_gradient_divide_factor() was called"
        if self._own_hook and self._group._all_reduce_hook is not self._own_hook:
            return "set_all_reduce_hook() was called"
        pairs = zip(self._current_params(), self.params, self._forms, strict=True)
        for param, known, (dtype, device, trained) in pairs:
            if param is not known or (param.dtype, param.device) != (dtype, device):
                return "a parameter was replaced, as by load_state_dict(assign=True) or to(),"
            if param.requires_grad and not trained:
                return "a parameter was unfrozen"
            if trained and count_hooks(param) != 1:
                return "a parameter's post-accumulate-grad hooks were changed"
        return ""


def _divide(factor: float, hook: Any, gradients: torch.Tensor) -> None:
    gradients.div_(factor)
    if hook is not None:
        hook(gradients)


def units_of(modules: list[Any]) -> list[Unit]:
    groups: list[Any] = []
    for state in dict.fromkeys(module._get_fsdp_state() for module in modules):
        several = getattr(state, "_fsdp_param_groups", None)  # older versions have at most one
        groups += [state._fsdp_param_group] if several is None else several
    return [Unit(group) for group in groups if group is not None]


def count_hooks(param: Any) -> int:
    return len(param._post_accumulate_grad_hooks or ())
