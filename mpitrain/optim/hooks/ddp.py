"""Adds a compressor or a synchronizer to a DistributedDataParallel model; for FSDP2 see `fsdp`.

The constructor of `DDPState` has the steps of the registration. DDP keeps its own loop: `ddp_hook`
receives its gradient buckets, and `step_hooks` follows the optimizer's steps.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Protocol, cast, overload

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from mpitrain.comm import threaded
from mpitrain.comm.process_group import comm_of
from mpitrain.comm.ranks import in_job
from mpitrain.errors import UsageError
from mpitrain.gradients.rows import sparse_parameters
from mpitrain.optim.hooks.arguments import Arguments, Parameters, check_arguments, torch_optimizer
from mpitrain.optim.hooks.ddp_hook import BucketReducer, communication_hook
from mpitrain.optim.hooks.fsdp import FSDPState
from mpitrain.optim.hooks.parallel_model import ParallelModel
from mpitrain.optim.hooks.registered import RegisteredState
from mpitrain.optim.hooks.step_hooks import StepHooks
from mpitrain.optim.method.method import Method
from mpitrain.optim.method.method_weights import MethodWeights
from mpitrain.optim.method.state_format import WholeFormat
from mpitrain.optim.options import check_no_optimizer_in_backward
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument, traits_of
from mpitrain.utils import torch_compat
from mpitrain.utils.dtensors import fsdp_modules
from mpitrain.utils.protocols import Comm

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule

    Sharded = FSDPModule | Sequence[Module]


class _Register[**P](Protocol):
    """A register function. A plain model in a single process gets the members of a `DDPState`."""

    @overload
    def __call__(self, model: DistributedDataParallel, *a: P.args, **k: P.kwargs) -> DDPState: ...
    @overload
    def __call__(self, model: Sharded, *a: P.args, **k: P.kwargs) -> FSDPState: ...
    @overload
    def __call__(self, model: Module, *a: P.args, **k: P.kwargs) -> DDPState | FSDPState: ...


def _overloaded[**P](function: Callable[Concatenate[Any, P], Any]) -> _Register[P]:
    return cast(Any, function)


@_overloaded
def register_compression(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    compressor: CompressorArgument,
    *,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    scaler: torch.amp.GradScaler | None = None,
    replicas: dist.ProcessGroup | None = None,
) -> DDPState | FSDPState:
    """Compress the gradients of a DDP or FSDP2 model, and send them while backward runs.

    All ranks must call it before the first backward. It works over any process group, and needs no
    MPI unless that is mpitrain's. Memory: one more copy of the gradients. Error feedback adds two
    float32 copies of what this rank compresses. With FSDP2: only one such float32 copy.

    Gradients that overflow leave no residuals. Neither do gradients that you clear without a step,
    as in a GAN. That holds from the first optimizer step on, or with `optimizer` from the start.

    On several nodes, hierarchical compression creates two more process groups. They have the
    backend and timeout of the model's group, and last as long as the default group. Over NCCL,
    mpitrain also opens a gloo group, so that checks for a stop do not wait for the GPU.

    Args:
        model: A `DistributedDataParallel` model without a communication hook, or a model after
            `fully_shard`. It may be wrapped, as by Fabric or `torch.compile`. In a single process,
            any model. In an FSDP2 pipeline, this rank's stage module, or a list of them.
        compressor: A name such as "int8", an object such as `TopK(0.05)`, or a dict by parameter
            name, as for `DistributedOptimizer`. Small tensors are sent dense.
        optimizer: If given, residuals are updated when it steps. By default, and for a list of
            optimizers, they are updated after each backward outside `no_sync` whose gradients are
            finite, and rolled back for parameters whose gradients are cleared without a step.
        scaler: The GradScaler, if there is one. Residuals are stored unscaled.
        replicas: For FSDP2 on a 1-D mesh, the process group of the ranks with the same shard.

    Returns:
        A `DDPState` or an `FSDPState`, to save in checkpoints.

    Raises:
        UsageError: An argument is invalid.
        Disagreement: On all ranks, if their options differ.

    Example:
        ```python
        state = mt.register_compression(ddp_model, "int8")
        ```
    """
    return _create_state(
        model,
        optimizer=optimizer,
        compressor=compressor,
        synchronizer="bsp",
        scaler=scaler,
        replicas=replicas,
        buffers=None,
    )


@_overloaded
def register_synchronizer(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    synchronizer: SynchronizerArgument,
    *,
    compressor: CompressorArgument = None,
    scaler: torch.amp.GradScaler | None = None,
    replicas: dist.ProcessGroup | None = None,
    buffers: str | None = None,
) -> DDPState | FSDPState:
    """Let a DDP or FSDP2 model take local steps: its replicas are averaged once per round.

    All ranks must call it before the first backward, and make the same number of steps. Evaluate
    inside the result's `averaged_model()`, and call its `synchronize()` after the last step.
    DDP's buffers are broadcast when parameters are averaged, instead of in every forward.
    Gradients that are averaged without a compressor, as with `between="nodes"`, need a copy of at
    most two of DDP's buckets at a time.

    Args:
        model: A `DistributedDataParallel` model without a communication hook, or a model after
            `fully_shard`. It may be wrapped, as by Fabric or `torch.compile`. In a single process,
            any model. In an FSDP2 pipeline, this rank's stage module, or a list of them.
        optimizer: Its torch optimizer. Step hooks are added; keep using it as before. With a list,
            such as of Muon and AdamW, a step is complete when each of them has stepped. A save or
            `synchronize()` completes it early.
        synchronizer: "lean_diloco", "one_bit_diloco", "local_sgd", "diloco", "sparse_loco",
            "cocod", "easgd", "gossip" or "bsp", or an object such as `LeanDiLoCo(every=8)`.
        compressor: Compresses what is sent; see `register_compression`.
        scaler: The GradScaler, if there is one. All ranks then skip a step together, which costs
            one all-reduce of 4 bytes per step.
        replicas: For FSDP2 on a 1-D mesh; see `register_compression`.
        buffers: For FSDP2, "mean" or "broadcast" makes persistent buffers, such as a router's bias,
            equal on all replicas whenever their weights are averaged. Default: "local".

    Returns:
        A `DDPState` or an `FSDPState`, to save in checkpoints.

    Raises:
        UsageError: An argument is invalid.
        Disagreement: On all ranks, if their options differ.

    Example:
        ```python
        state = mt.register_synchronizer(ddp_model, optimizer, "lean_diloco")
        ```
    """
    return _create_state(
        model,
        optimizer=torch_optimizer(optimizer),
        compressor=compressor,
        synchronizer=synchronizer,
        scaler=scaler,
        replicas=replicas,
        buffers=buffers,
    )


def _create_state(model: Any, *, replicas: Any, buffers: Any, **arguments: Any) -> Any:
    """Choose the state for this kind of model. Its constructor registers the method."""
    stages = model if isinstance(model, list | tuple) else [model]
    if any(map(fsdp_modules, stages)):
        sharded = _unwrap_fsdp(stages)
        return FSDPState(sharded, replicas=replicas, buffers=buffers or "local", **arguments)
    _refuse_fsdp_options(replicas=replicas, buffers=buffers)
    if _runs_without_ddp(model):
        return SingleProcessState(model, **arguments)
    return DDPState(model, **arguments)


class DDPState(RegisteredState):
    """The state of a DDP model's compressor and synchronizer.

    `register_compression` and `register_synchronizer` create it from their model, optimizer,
    compressor, synchronizer and scaler. `Checkpoints` saves it with the optimizer. For another
    library, use `stateful` or `full_state_dict`.

    Attributes:
        comm: The ranks of the model's process group.
    """

    def __init__(
        self, model: Any, optimizer: Any, compressor: Any, synchronizer: Any, scaler: Any
    ) -> None:
        ddp = _unwrap_ddp(model)
        params = _synchronized_parameters(ddp)
        check_no_optimizer_in_backward(params)
        arguments = check_arguments(params, optimizer, compressor, synchronizer, scaler)
        _adopt_buffer_option(arguments, ddp)
        ddp_model = _DDPModel(ddp, arguments)

        # From here on the ranks communicate.
        comm = comm_of(ddp.process_group)
        super().__init__(_hook_whole_model(arguments, ddp_model, comm, ddp.module, params))


class SingleProcessState(RegisteredState):
    """The state of a plain model: Accelerate and Fabric add no DDP in a single process."""

    def __init__(self, model: Module, **given: Any) -> None:
        params = dict(model.named_parameters())
        arguments = check_arguments(params, **given)
        comm = threaded.Comm(threaded.Rendezvous(1, lazy=False, seconds=threaded.TIMEOUT), rank=0)
        super().__init__(_hook_whole_model(arguments, _PlainModel(), comm, model, params))


def _hook_whole_model(
    arguments: Arguments, model: ParallelModel, comm: Comm, module: Module, params: Parameters
) -> StepHooks:
    weights = MethodWeights(module, arguments.names, arguments.params, shared=params)
    return StepHooks(
        arguments=arguments, model=model, comm=comm, weights=weights, state_format=WholeFormat()
    )


class _DDPModel(ParallelModel):
    """Connects a method to DDP's buckets and buffers."""

    def __init__(self, ddp: DistributedDataParallel, arguments: Arguments) -> None:
        self.owns_buffers = False
        self._ddp: Callable[[], Any] = weakref.ref(ddp)
        self._arguments = arguments
        self._sparse = sparse_parameters(ddp.module, arguments.params)
        self._check_sparse_backend(ddp.process_group)

    def hook_backward(
        self, method: Method, begin: Callable[[], None], finish: Callable[[list[Tensor]], None]
    ) -> BucketReducer:
        ddp = self._ddp()
        self._check_sparse_between_nodes(method)
        reducer = self._hook_buckets(ddp)
        reducer.method = method
        reducer.finish = finish
        # A skipped step matters to a compressor with state, and to local steps without a scaler.
        may_miss_scaler = method.rounds.has_local_steps and self._arguments.scaler is None
        if method.keeps_state or may_miss_scaler:
            self._hook_start_of_backward(method, begin)
        if method.rounds.owns_buffers:  # DDP's broadcast would make ranks wait in every forward
            self.owns_buffers = ddp.broadcast_buffers
            ddp.broadcast_buffers = False
        return reducer

    def is_out_of_batches(self) -> bool:
        return torch_compat.is_out_of_batches(self._ddp())

    def release(self) -> None:
        ddp = self._ddp()
        if self.owns_buffers and ddp is not None:
            ddp.broadcast_buffers = True

    def _check_sparse_backend(self, group: Any) -> None:
        """Raise UsageError if NCCL would have to all-reduce sparse gradients."""
        arguments = self._arguments
        synchronizer = arguments.options["synchronizer"]
        # Local steps reduce no gradients, except in a warm-up.
        reduces_gradients = synchronizer is None or traits_of(synchronizer).start
        if group.size() == 1 or not reduces_gradients:
            return
        for index in self._sparse:
            if f"{arguments.params[index].device.type}:nccl" in dist.get_backend_config(group):
                raise UsageError(
                    f"parameter {arguments.names[index]!r} has sparse gradients, which NCCL cannot "
                    "all-reduce: create its module with sparse=False, or use gloo"
                )

    def _check_sparse_between_nodes(self, method: Method) -> None:
        """Refuse sparse gradients with between="nodes". Only the method resolves "auto"."""
        if self._sparse and method.communication.between_nodes:
            raise UsageError(
                "between='nodes' does not take sparse gradients under DDP, and lean_diloco has it "
                "by default on several nodes: give the synchronizer between='ranks', or create "
                f"the module of {self._arguments.names[self._sparse[0]]!r} with sparse=False"
            )

    def _hook_buckets(self, ddp: DistributedDataParallel) -> BucketReducer:
        reducer = BucketReducer(ddp.process_group, self._arguments.params, self._sparse)
        try:
            ddp.register_comm_hook(reducer, communication_hook)
        except RuntimeError as error:
            raise UsageError(
                "the model has a communication hook already, and DDP allows one: remove the other, "
                "or pass compressor= to register_synchronizer to combine two methods"
            ) from error
        return reducer

    def _hook_start_of_backward(self, method: Method, begin: Callable[[], None]) -> None:
        reference = weakref.WeakMethod(begin)  # nodes are not collected

        @torch_compat.never_compile
        def hook(_: object) -> None:
            if (before_gradient := reference()) is not None:
                before_gradient()

        for param in self._arguments.params:
            node = get_gradient_edge(param).node  # DDP keeps it alive
            method.cleanup.callback(node.register_prehook(hook).remove)


class _PlainModel(ParallelModel):
    """A model in a single process, whose gradients need no reduction."""

    def hook_backward(
        self, method: Method, begin: Callable[[], None], finish: Callable[[list[Tensor]], None]
    ) -> BucketReducer:
        return BucketReducer(group=None, params=(), sparse=())  # it gets no buckets


def _adopt_buffer_option(arguments: Arguments, ddp: DistributedDataParallel) -> None:
    """Let the method broadcast buffers if DDP does."""
    arguments.options["buffers"] = "broadcast" if ddp.broadcast_buffers else "local"
    if arguments.options["synchronizer"] is not None:
        _check_buffers(ddp)


def _refuse_fsdp_options(**options: Any) -> None:
    for name, value in options.items():
        if value is not None:
            raise UsageError(f"{name}={value!r:.60} is for FSDP2 models: leave it out")


def _runs_without_ddp(model: Any) -> bool:
    """Return whether `model` is a plain module, in a job of a single process."""
    if not isinstance(model, torch.nn.Module):
        return False
    _, job_size = in_job()
    return job_size == 1 and not _ddp_modules(model)


def _ddp_modules(model: Any) -> list[DistributedDataParallel]:
    modules = model.modules() if isinstance(model, torch.nn.Module) else ()
    return [module for module in modules if isinstance(module, DistributedDataParallel)]


def _unwrap(model: Any, candidates: list[Any]) -> Any:
    """Return the first submodule of `candidates` with all parameters, or else `model`."""
    inner = (x for x in candidates if len([*x.parameters()]) == len([*model.parameters()]))
    return next(inner, model)


def _unwrap_fsdp(stages: Sequence[Any]) -> Any:
    """Return the outermost FSDP2 module of a single stage, or a list with that of each stage."""
    for stage in stages:
        if not fsdp_modules(stage):
            raise UsageError(f"model has the stage {stage!r:.60}: apply fully_shard to each")
    roots = [_unwrap(stage, fsdp_modules(stage)) for stage in stages]
    return roots if len(roots) > 1 else roots[0]


def _unwrap_ddp(model: Any) -> DistributedDataParallel:
    ddp = _unwrap(model, _ddp_modules(model))
    if not isinstance(ddp, DistributedDataParallel):
        raise UsageError(
            f"model is a {type(model).__name__}: pass the DistributedDataParallel that wraps it, "
            "apply fully_shard, or use mt.DistributedOptimizer(optimizer, model, compressor=...)"
        )
    if ddp.skip_all_reduce_unused_params:  # the hook might never get the last bucket
        raise UsageError("the model has skip_all_reduce_unused_params=True: leave it out")
    if torch_compat.has_python_reducer(ddp):
        raise UsageError(
            "the model was created with optimize_ddp='python_reducer', which gives a hook no "
            "gradient buckets: leave that setting of torch.compile at its default"
        )
    return ddp


def _synchronized_parameters(ddp: DistributedDataParallel) -> Parameters:
    ignored = ddp.parameters_to_ignore
    return {name: param for name, param in ddp.module.named_parameters() if name not in ignored}


def _check_buffers(ddp: DistributedDataParallel) -> None:
    ignored = [name for name, _ in ddp.module.named_buffers() if name in ddp.parameters_to_ignore]
    if ignored and ddp.broadcast_buffers:
        raise UsageError(
            f"DDP ignores buffer {ignored[0]!r}, but a synchronizer broadcasts all buffers or "
            "none: turn off DDP's synchronization of buffers"
        )
