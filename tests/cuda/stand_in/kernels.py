"""Kernels for the stand-in of `runtime.cpp`: torch's own for CPUs, on the current CUDA stream.

    python -m stand_in.kernels PROGRAM ...          or -m MODULE ..., as python takes them

Within `Kernels` every operation on CUDA tensors that would launch a kernel runs in host memory
instead. One that changes its operand in place is late, as on a GPU: its stream does it. Copies,
allocations and views are torch's own for CUDA.
"""

import ctypes
import runpy
import sys
import threading
from pathlib import Path

import torch
from torch._decomp import decomposition_table
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

CPU = torch.device("cpu")
OWN = {
    "empty.memory_format",
    "empty_strided",
    "set_.source_Storage",
    "record_stream",
    "is_pinned",
    "set_.source_Storage_storage_offset",
    "_local_scalar_dense",
    "_pin_memory",
    "resize_",
    "set_.source_Tensor",
    "is_same_size",
    "sym_size.int",
    "_has_compatible_shallow_copy_type",
}
BETWEEN_DEVICES = {"copy_", "_to_copy", "_foreach_copy_", "index", "index_put_", "_index_put_impl_"}
DATA_DEPENDENT = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}
COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
CALL = ctypes.CFUNCTYPE(None, ctypes.c_void_p)

_runtime = ctypes.CDLL("libcudart.so.13")
_runtime.stand_in_usable.restype = ctypes.c_void_p
_runtime.stand_in_usable.argtypes = [ctypes.c_void_p]
_runtime.stand_in_call.argtypes = [ctypes.c_void_p, CALL, ctypes.c_void_p]
_late = {}  # calls that streams have not ended yet; their errors, raised by the next operation
_errors = []


class Kernels(TorchDispatchMode):
    """Runs what would be a kernel as torch's own for CPUs."""

    @classmethod
    def _should_skip_dynamo(cls):
        """Hiding from torch.compile imports it, which the doctor's many trials do not need."""
        return "mpitrain.cli.doctor.transport_trial" not in sys.orig_argv

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):
            return func(*args, **kwargs)  # DTensor infers shapes with fake tensors
        if any(t.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for t in types):
            # a class that answers itself: p.grad while its value is under way, say
            return NotImplemented
        if func.namespace == "fsdp":  # written in Python: emulate the operations that it calls
            with Kernels():
                return func._op_dk(torch._C.DispatchKey.CUDA, *args, **kwargs)
        if torch.is_inference_mode_enabled() and func.has_kernel_for_dispatch_key(COMPOSITE):
            with Kernels():  # otherwise autograd has decomposed it already
                return func._op_dk(COMPOSITE, *args, **kwargs)
        if _errors:
            raise _errors.pop()
        tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
        here = any(x.is_cuda for x in tensors)
        where = kwargs.get("device")
        there = here if where is None else torch.device(where).type == "cuda"
        if not (here or there) or _is_own(func, args, kwargs):
            return func(*args, **kwargs)
        _check_one_device(func, tensors)
        gpu = next((x.device for x in tensors if x.is_cuda), where)
        with torch.cuda.device(where if there and where is not None else gpu):
            if _waits_on_a_gpu(func, args, kwargs, here != there):
                torch.cuda.current_stream().synchronize()
            _runtime.stand_in_emulating(1)  # stand_in_host_waits() omits the waits of `_run`
            try:
                return self._run(func, args, kwargs, tensors, there)
            finally:
                _runtime.stand_in_emulating(-1)

    def _run(self, func, args, kwargs, tensors, there):
        schema, func = func._schema, _for_cpus(func)
        host_args, host_kwargs = tree_map(_in_host_memory, (args, kwargs))
        if kwargs.get("device") is not None:
            host_kwargs["device"] = CPU
        if (
            schema.name.endswith("_")
            and schema.is_mutable  # not `__and__`
            and all(x.is_cuda or not x.dim() for x in tensors)
            and not any(argument.name == "generator" for argument in schema.arguments)
        ):
            _later(lambda: func(*host_args, **host_kwargs), tensors)
            return args[0] if schema.returns else None
        torch.cuda.current_stream().synchronize()
        given = {
            x.data_ptr(): mine
            for x, mine in zip(
                tree_leaves((host_args, host_kwargs)), tree_leaves((args, kwargs)), strict=False
            )
            if isinstance(x, torch.Tensor) and x.layout is torch.strided and x.numel()
        }
        writes = any(value.alias_info for value in schema.returns)
        found = func(*host_args, **host_kwargs)
        return tree_map(lambda x: _out(x, there, given if writes else {}), found)


def _waits_on_a_gpu(func, args, kwargs, changes_device):
    """Return whether the host would wait for this operation on a real GPU too."""
    name = func._schema.name.removeprefix("aten::")
    if name == "copy_":
        return args[0].is_cuda != args[1].is_cuda and not any(args[2:])
    if name == "_to_copy":
        return changes_device and not kwargs.get("non_blocking")
    if name == "index":
        return any(x is not None and (x.dtype == torch.bool or x.is_cpu) for x in args[1])
    return not DATA_DEPENDENT.isdisjoint(func.tags) and kwargs.get("output_size") is None


def _check_one_device(func, tensors):
    """Raise as CUDA's kernels do. Scalars and indices may be in host memory."""
    if func._schema.name.removeprefix("aten::") in BETWEEN_DEVICES:
        return
    devices = {str(x.device) for x in tensors if x.is_cuda or x.dim()}
    if len(devices) > 1:
        raise RuntimeError(f"{func}: expected all tensors on one device, found {sorted(devices)}")


def _for_cpus(func):
    """Return what does the same for tensors of the CPU, where torch has `func` for GPUs only."""
    if torch._C._dispatch_has_computed_kernel_for_dispatch_key(func.name(), "CPU"):
        return func
    return decomposition_table.get(func, func)


def _is_own(func, args, kwargs):
    """Say whether torch does it on a CUDA device without a kernel."""
    name = str(func).removeprefix("aten.").removesuffix(".default")
    if name in OWN or func.namespace != "aten":
        return True
    if name in ("copy_", "_to_copy"):
        both = args[:2] if name == "copy_" else args[:1]
        return (
            all(
                x.is_contiguous()
                and x.dtype == kwargs.get("dtype", both[0].dtype)
                and not x.is_conj()
                for x in both
            )
            and len({x.shape for x in both}) == 1
        )
    returned = [value.alias_info for value in func._schema.returns]
    return bool(returned) and all(info and not info.is_write for info in returned)  # a view


def _in_host_memory(x):
    """Return a tensor of the CPU that lies where `x` does."""
    if x is not None and isinstance(x, torch.device):
        return CPU
    if not isinstance(x, torch.Tensor) or not x.is_cuda:
        return x
    if x.layout is torch.sparse_coo:
        parts = _in_host_memory(x._indices()), _in_host_memory(x._values())
        return torch.sparse_coo_tensor(
            *parts, x.shape, is_coalesced=x.is_coalesced(), check_invariants=False
        )
    whole = x.untyped_storage()
    address = _runtime.stand_in_usable(whole.data_ptr())
    storage = torch._C._construct_storage_from_data_pointer(address or 0, CPU, whole.nbytes())
    made = torch.empty(0, dtype=x.dtype).set_(storage, x.storage_offset(), x.shape, x.stride())
    return torch._neg_view(made) if x.is_neg() else made.conj() if x.is_conj() else made


def _later(function, keep):
    """Let the current stream call `function`."""
    inference = torch.is_inference_mode_enabled()

    def call(_):
        try:
            with torch.inference_mode(inference), torch.no_grad():
                function()
        except BaseException as error:
            _errors.append(error)
        finally:
            _late.pop(id(callback))

    callback = CALL(call)
    _late[id(callback)] = callback, keep
    _runtime.stand_in_call(torch.cuda.current_stream().cuda_stream, callback, None)


def _out(x, there, given):
    """Return what a program gets for the result `x`."""
    if not isinstance(x, torch.Tensor) or not there:
        return x
    if x.layout is torch.sparse_coo:
        parts = (_out(part, there, given) for part in (x._indices(), x._values()))
        return torch.sparse_coo_tensor(
            *parts, x.shape, is_coalesced=x.is_coalesced(), check_invariants=False
        )
    if x.data_ptr() in given:
        return given[x.data_ptr()]
    made = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="cuda")
    dense = made.as_strided((made.untyped_storage().nbytes() // made.element_size(),), (1,))
    return (
        made.copy_(x)
        if x.is_contiguous()
        else (dense.copy_(x.as_strided(dense.shape, (1,))), made)[1]
    )


def everywhere():
    """Have kernels in this thread and in those that it starts, until the process ends."""
    from mpitrain.executors.devices import device_folds

    device_folds.load = lambda: (None, "the stand-in runs no machine code")
    sys.setswitchinterval(1e-4)  # streams need the interpreter, too
    run = threading.Thread._bootstrap_inner  # subclasses replace `run`

    def within(thread):
        with Kernels():
            run(thread)

    threading.Thread._bootstrap_inner = within
    for kind in ("flash", "mem_efficient", "cudnn"):  # attention that there is for GPUs only
        getattr(torch.backends.cuda, f"enable_{kind}_sdp")(False)
    Kernels().__enter__()


if __name__ == "__main__":
    everywhere()
    if sys.argv[1] == "-m":
        del sys.argv[:2]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        del sys.argv[0]
        sys.path.insert(0, str(Path(sys.argv[0]).parent))  # as python does
        runpy.run_path(sys.argv[0], run_name="__main__")
