"""Private: every private name of torch that mpitrain uses. Who needs one takes it from here.

test_torch_compat.py says which of them a torch lacks. Those of objects are looked up
where they are used, since a call in between would take time: `ATTRIBUTES` lists them. Importing
this loads nothing of torch that `import torch` does not. Registering the backend must not depend
on these names: what it needs is in `backend/c10d`.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch
from torch._functorch.pyfunctorch import temporarily_clear_interpreter_stack
from torch.nn.modules.batchnorm import _BatchNorm as AnyBatchNorm
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

__all__ = [
    "AnyBatchNorm",
    "TorchDispatchMode",
    "temporarily_clear_interpreter_stack",
    "tree_leaves",
    "tree_map",
]

ATTRIBUTES = {  # what has them: their names
    "step of an optimizer's class": ("hooked", "__wrapped__"),
    "step of an optimizer with a scheduler": ("_wrapped_by_lr_sched",),
    "optimizer": ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"),
    "chain of schedulers": ("_schedulers",),
    "loop over a DataLoader": ("_num_yielded", "_sampler_iter", "_next_data", "_dataset"),
    "compiled module": ("_compiled_call_impl",),
    "module": (
        "__getstate__",
        "_forward_hooks",
        "_forward_pre_hooks",
        "_parameters",
        "_buffers",
        "_modules",
    ),
    "scaler": ("_scale", "_growth_tracker", "_per_optimizer_states"),
    "module of meeting places": ("_rendezvous_handlers",),
    "view": ("_use_count", "_base", "_version"),
}

# -- autograd --------------------------------------------------------------------------------------

current_graph_task_id = torch._C._current_graph_task_id  # of the backward under way, -1: of none
queue_callback = torch.autograd.Variable._execution_engine.queue_callback
RUN_BACKWARD = torch.autograd.graph._engine_run_backward.__code__
SCALED_STEP = torch.amp.GradScaler._maybe_opt_step.__code__
SCALER_STEP = torch.amp.GradScaler.step.__code__

# -- memory ----------------------------------------------------------------------------------------

storage_use_count = torch._C._storage_Use_Count  # how many tensors use a storage, by its _cdata
storage_from_pointer = torch._C._construct_storage_from_data_pointer

# -- tensors of classes of our own -----------------------------------------------------------------

disable_torch_function = torch._C.DisableTorchFunctionSubclass
disabled_torch_function = torch._C._disabled_torch_function_impl
wrapper_subclass = torch.Tensor._make_wrapper_subclass
forbid_data_ptr = torch._C._set_throw_on_mutable_data_ptr
unscale = torch.ops.aten._amp_foreach_non_finite_check_and_unscale_.default


def top_function_mode() -> Any:
    """Return the mode that was entered last, None if there is none."""
    depth = torch._C._len_torch_function_stack()
    return torch._C._get_function_stack_at(depth - 1) if depth else None


def top_dispatch_mode() -> Any:
    """Return the mode that was entered last, None if there is none."""
    depth = torch._C._len_torch_dispatch_stack()
    return torch._C._get_dispatch_stack_at(depth - 1) if depth else None


# -- torch.compile ---------------------------------------------------------------------------------

eval_frame_callback = torch._C._dynamo.eval_frame.get_eval_frame_callback


disable_dynamo = torch._disable_dynamo  # torch.compiler.disable, which loads nothing


def skip_code(code: CodeType) -> None:
    """Let the compiler pass over calls of `code`, and ask anew for each parameter.

    Releases before 2.12 take a parameter for unchanged, its class too, while the dict that it lies
    in is: compiled code would go on to read it while it is under way.
    """
    dynamo = torch._dynamo
    dynamo.eval_frame.skip_code(code)
    if torch.__version__ < "2.12":  # a TorchVersion, which compares numbers
        dynamo.config.skip_tensor_guards_with_matching_dict_tags = False


def skip_methods(*classes: type) -> None:
    """Let the compiler pass over the methods of `classes`, and over all that these call."""
    dynamo = torch._dynamo
    kinds = dynamo.types
    skip = kinds.FrameExecStrategy(kinds.FrameAction.SKIP, kinds.FrameAction.SKIP)
    for method in (value for kind in classes for value in vars(kind).values()):
        if isinstance(method, FunctionType):
            dynamo.eval_frame.set_code_exec_strategy(method.__code__, skip)


def is_compiled(module: torch.nn.Module) -> bool:
    """Say whether `module` is what torch.compile has made of another."""
    made = sys.modules.get("torch._dynamo.eval_frame")
    return made is not None and isinstance(module, made.OptimizedModule)


@contextlib.contextmanager
def not_compiling() -> Iterator[None]:
    """What is done here is no part of what is compiled: optimizers ask, and compute otherwise."""
    flag, key = "_is_compiling_flag", "torch.compiler.is_compiling"
    before = getattr(torch.compiler, flag, None)  # from 2.16 on each thread has its own
    if before is not None:
        setattr(torch.compiler, flag, False)
    elif compiles := torch._C._is_key_in_tls(key):
        torch._C._remove_obj_from_tls(key)
    try:
        yield
    finally:
        if before is not None:
            setattr(torch.compiler, flag, before)
        elif compiles:
            torch._C._stash_obj_in_tls(key, True)


# -- torch.distributed -----------------------------------------------------------------------------

# The classes have public names in some releases only. Any: they are extended in torch's own manner.
ProcessGroup: Any = torch.distributed.ProcessGroup if torch.distributed.is_available() else object
Work: Any = torch.distributed.Work if torch.distributed.is_available() else object


profiler_enabled = torch.autograd._profiler_enabled


def begin_record(name: str, tensors: list[torch.Tensor]) -> Any:
    """Begin a record of the profiler that is under way, which may want the tensors' shapes."""
    return torch.autograd._record_function_with_args_enter(name, *tensors)


def end_record(record: Any, future: Any) -> None:
    """Let a record end when `future` has its value, in the thread that gives it."""
    with disable_torch_function():
        torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(record, future)


def called_from_checkpoint() -> bool:
    """Say whether torch.distributed.checkpoint has called what leads here."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torch.distributed.checkpoint."):
            return True
        frame = frame.f_back
    return False


def register_hook(reducer: Any, state: Any, hook: Callable[..., Any]) -> None:
    """Let hook(state, bucket) exchange the gradients of a DDP."""
    torch.distributed._register_comm_hook(reducer, state, hook)
