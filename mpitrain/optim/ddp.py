"""Adds a compressor or a synchronizer to a DistributedDataParallel model.

DDP keeps its own loop: `ddp_hook` receives its gradient buckets, and step hooks on the torch
optimizer tell the `Strategy` when a step has happened.
"""

from __future__ import annotations

import weakref
from contextlib import AbstractContextManager, ExitStack
from math import nan
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from mpitrain import compressors, trace
from mpitrain.comm import replicas
from mpitrain.comm.process_group import comm_of
from mpitrain.compressors.stats import Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients.rows import sparse_parameters
from mpitrain.optim.ddp_hook import BucketReducer, communication_hook
from mpitrain.optim.discarded_gradients import DiscardedGradients, all_cleared
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.optim.options import (
    Options,
    check_combination,
    resolve_method,
    warn_about_combination,
)
from mpitrain.optim.strategy import Strategy
from mpitrain.synchronizers.compressed import CompressedTransport
from mpitrain.synchronizers.local_base import LocalRounds, UnsyncedWarning
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.scheduler_sync import SchedulerSync
from mpitrain.utils import torch_compat
from mpitrain.utils.user_code import warn

_states: weakref.WeakSet[DDPState] = weakref.WeakSet()  # those with step hooks


def register_compression(
    model: torch.nn.Module,
    compressor: Any,
    *,
    optimizer: Optimizer | None = None,
    scaler: torch.amp.GradScaler | None = None,
) -> DDPState:
    """Compress the gradients of a DDP model, with an asynchronous communication hook.

    All ranks must call it before the first backward. It works over any process group, and needs no
    MPI unless that is mpitrain's. Memory: one more copy of the gradients, and two for residuals.

    Args:
        model: A `DistributedDataParallel` model without a communication hook.
        compressor: A name such as "int8", an object such as `TopK(0.05)`, or a dict by parameter
            name, as for `DistributedOptimizer`. Small tensors are sent dense.
        optimizer: If given, residuals are updated when it steps. By default they are updated after
            each backward outside `no_sync` whose gradients are finite, and rolled back for
            parameters whose gradients are cleared without a step.
        scaler: The GradScaler, if there is one. Residuals are stored unscaled.

    Returns:
        The state of the compressor, to save in checkpoints.

    Raises:
        UsageError: An argument is invalid. No rank has communicated yet.
        Disagreement: On all ranks, if their options differ.

    Example:
        ```python
        state = mt.register_compression(ddp_model, "int8")
        ```
    """
    return DDPState(model, optimizer, compressor, "bsp", scaler)


def register_synchronizer(
    model: torch.nn.Module,
    optimizer: Optimizer,
    synchronizer: Any,
    *,
    compressor: Any = None,
    scaler: torch.amp.GradScaler | None = None,
) -> DDPState:
    """Let a DDP model take local steps: `optimizer.step()` averages the replicas once per round.

    All ranks must call it before the first backward, and make the same number of steps. Evaluate
    inside the result's `averaged_model()`, and call its `synchronize()` after the last step.
    Buffers are broadcast when parameters are averaged, instead of in every forward.

    Args:
        model: A `DistributedDataParallel` model without a communication hook.
        optimizer: Its torch optimizer. Step hooks are added; keep using it as before.
        synchronizer: "local_sgd", "diloco", "sparse_loco", "cocod", "easgd", "gossip" or "bsp", or
            an object such as `LocalSGD(every=16)`.
        compressor: Compresses what is sent; see `register_compression`.
        scaler: The GradScaler, if there is one. All ranks then skip a step together, which costs
            one all-reduce of 4 bytes per step.

    Returns:
        The state of the synchronizer, to save in checkpoints.

    Raises:
        UsageError: An argument is invalid.
        Disagreement: On all ranks, if their options differ.

    Example:
        ```python
        state = mt.register_synchronizer(ddp_model, optimizer, mt.DiLoCo(every=100))
        ```
    """
    return DDPState(model, _torch_optimizer(optimizer), compressor, synchronizer, scaler)


class DDPState:
    """The state of a DDP model's compressor and synchronizer.

    `register_compression` and `register_synchronizer` create it from their model, optimizer,
    compressor, synchronizer and scaler. To save it, pass `state={"method": state}` to
    `Checkpoints`, or store the result of `full_state_dict`.

    Attributes:
        comm: The ranks of the model's process group.
    """

    collective_state = True  # `Checkpoints` saves `full_state_dict()` once, not a state per rank
    _params: list[torch.nn.Parameter]

    def __init__(
        self, model: Any, optimizer: Any, compressor: Any, synchronizer: Any, scaler: Any
    ) -> None:
        ddp = _unwrap_ddp(model)
        optimizer = None if optimizer is None else _torch_optimizer(optimizer)
        named = {
            name: param
            for name, param in ddp.module.named_parameters()
            if param.requires_grad and name not in ddp.parameters_to_ignore
        }
        names, params = list(named), list(named.values())
        options = _check_options(ddp, optimizer, named, compressor, synchronizer, scaler)
        sparse = sparse_parameters(ddp.module, params)
        for index in sparse:
            _check_sparse(names[index], params[index].device, ddp.process_group, options)
        self.comm = comm_of(ddp.process_group)
        _check_group(self.comm, options, bool(sparse))
        warn_about_combination(options, optimizer, self.comm)
        facts = {**options, "scaler": scaler is not None, "optimizer": optimizer is not None}
        replicas.compare([(name, repr(value)) for name, value in facts.items()], self.comm)
        self._reducer = reducer = BucketReducer(ddp.process_group, params, sparse)
        try:
            ddp.register_comm_hook(reducer, communication_hook)
        except RuntimeError as error:
            raise UsageError(
                "the model has a communication hook already, and DDP allows one: remove the other, "
                "or pass compressor= to register_synchronizer to combine two methods"
            ) from error
        for other in list(_states):
            if set(map(id, other._params)) & set(map(id, params)):
                other._detach()  # of an earlier DDP wrapper, as when a framework trains twice
        self._ddp, self._params = weakref.ref(ddp), params
        self._optimizer, self._scaler = optimizer, scaler
        self._stepping = self._warned = self._awaits_step = False
        cleanup = ExitStack()  # no callback may refer to this object
        self._release = weakref.finalize(self, cleanup.close)
        self._release.atexit = False
        weak_optimizer: Any = optimizer and weakref.proxy(optimizer)  # `cleanup` refers to `sync`
        sync = SchedulerSync(weak_optimizer, scaler)
        self._strategy = strategy = Strategy(
            comm=self.comm,
            model=ddp.module,
            optimizer=optimizer,
            params=params,
            names=names,
            options=options,
            sync=sync,
            set_hooks=lambda on: None,
            cleanup=cleanup,
            others={
                n: p for n, p in ddp.module.named_parameters() if n not in ddp.parameters_to_ignore
            },
        )
        cleanup.callback(strategy.gradient_comm.retire, strategy.channel, lambda: None)
        reducer.strategy, reducer.finish = strategy, self._end_backward
        self._add_hooks(ddp, cleanup)

    def _add_hooks(self, ddp: DistributedDataParallel, cleanup: ExitStack) -> None:
        handles, rounds = [], self._strategy.rounds
        transport, keeps_state = self._strategy.transport, self._strategy.keeps_state
        self._discarded: DiscardedGradients | None = None
        if self._optimizer is not None:
            _states.add(self)
            handles.append(self._optimizer.register_step_pre_hook(self._before_step))
            handles.append(self._optimizer.register_step_post_hook(self._after_step))
        elif keeps_state and isinstance(transport, CompressedTransport):
            self._discarded = DiscardedGradients(self._params, transport.residuals)
        before_gradient = weakref.WeakMethod(self._before_gradient)  # nodes are not collected
        for param in self._params if keeps_state else ():
            node = get_gradient_edge(param).node  # DDP keeps it alive
            handles.append(node.register_prehook(lambda _: (hook := before_gradient()) and hook()))
        self._owns_buffers = isinstance(rounds, LocalRounds) and ddp.broadcast_buffers
        if isinstance(rounds, LocalRounds):
            ddp.broadcast_buffers = False  # or ranks would wait for each other in every forward
            cleanup.callback(rounds.extended_timeout.close)
            if self.comm.rank == 0 and self.comm.size > 1:
                handles += UnsyncedWarning(self._strategy, "state").watch(ddp.module)
        for handle in handles:
            cleanup.callback(handle.remove)

    # -- a training step -------------------------------------------------------------------------

    @torch_compat.disable_dynamo
    def _before_gradient(self) -> None:
        """Drop the residuals of a backward whose gradients the program cleared without a step."""
        if self._awaits_step:
            self._awaits_step = False
            if self._discarded is not None:
                self._discarded.roll_back()
            elif all_cleared(self._params):
                self._reducer.accumulating = False
                self._strategy.zero_grad()

    def _end_backward(self, gradients: list[torch.Tensor]) -> None:
        strategy = self._strategy
        if self._optimizer is not None and torch_compat.is_out_of_batches(self._ddp()):
            raise UsageError(
                "DDP's join() runs no optimizer steps on a rank without batches: use "
                "register_compression without optimizer=, or DistributedOptimizer.join()"
            )
        if strategy.rounds.local:
            finite = self._agree_on_overflow(gradients)
        else:  # an overflow must not reach the residuals; all ranks see the same gradients
            finite = not strategy.keeps_state or _all_finite(gradients)
            if not finite and strategy.needs_scale:
                self._warn_without_scaler("residuals are wrong whenever the loss scale changes")
        self._reducer.accumulating = self._awaits_step = finite
        if not finite:
            strategy.zero_grad()
        elif self._optimizer is None:
            self._step()
        if self._discarded is not None:
            self._awaits_step = True
            if torch_compat.is_out_of_batches(self._ddp()):  # only the other ranks see the steps
                self._discarded.forget()
            elif finite:
                self._discarded.after_commit()

    def _agree_on_overflow(self, gradients: list[torch.Tensor]) -> bool:
        """Make all ranks skip a local step if one does, so that their rounds end together."""
        finite = _all_finite(gradients)
        if self._scaler is not None and self._scaler.is_enabled():
            overflow = torch.tensor([float(not finite)], device="cpu")
            finite = not self.comm.all_reduce(overflow, "max").item()
            for gradient in () if finite else gradients:
                gradient.fill_(nan)
        elif not finite:
            self._warn_without_scaler("a rank that skips a step misses the end of the round")
        return finite

    def _warn_without_scaler(self, consequence: str) -> None:
        if self._scaler is None and not self._warned:
            self._warned = True
            warn(
                f"gradients on rank {self.comm.rank} are not finite. With a GradScaler, pass "
                f"scaler=scaler when you register the method; without it {consequence}"
            )

    def _before_step(self, _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        given = kwargs.get("closure")  # Lightning's; a positional one may be something else
        closure = self._strategy.before_step(given, lambda: self._awaits_step and len(args) == 1)
        if given is not None:
            kwargs["closure"] = closure
        self._stepping = True
        self._strategy.rounds.begin()

    def _after_step(self, *_: object) -> None:
        if self._stepping:  # the hooks run twice if a subclass's step() calls its parent's
            self._stepping = False
            self._step()

    @torch.no_grad()
    def _step(self) -> None:
        strategy = self._strategy
        self._reducer.accumulating = self._awaits_step = False
        if self._owns_buffers and not strategy.rounds.local:
            strategy.buffers.synchronize()
        strategy.update(lambda closure: None, None, {})  # the optimizer has stepped already
        strategy.compare_batches(round_ended=strategy.step())
        if trace.on:
            trace.note("traffic", nbytes=strategy.nbytes)

    # -- the public methods ----------------------------------------------------------------------

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step."""
        return self._strategy.traffic

    @property
    def in_sync(self) -> bool:
        """Whether all ranks have the same model, which is false within a round of local steps."""
        return self._strategy.level

    def averaged_model(self) -> AbstractContextManager[None]:
        """Return a context for evaluation, which changes no bit of the training that follows.

        All ranks must enter it. See `DistributedOptimizer.averaged_model`.
        """
        return self._open().model_average.temporarily()

    def synchronize(self) -> None:
        """End the round of local steps, so that all ranks have the same model. Collective."""
        self._open().drain()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's residuals, outer momentum and position in the round. Local.

        As in torch, tensors may be references. Save one state dict per rank.
        """
        if self._discarded is not None:
            self._discarded.roll_back()
        return self._strategy.state.state_dict()

    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that is equal on all ranks, and loads on any number of them.

        All ranks must call it. It ends a round of local steps and averages the per-rank state, the
        optimizer's too, so take the state dicts of model and optimizer afterwards.
        """
        if self._discarded is not None:
            self._discarded.roll_back(for_save=True)
        self._open().average()
        return self.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of `state_dict` or `full_state_dict`, on all ranks.

        It warns of state that this method does not use.
        """
        if not isinstance(state_dict, dict) or not {"names", "kept"} <= state_dict.keys():
            raise UsageError(f"{state_dict!r:.60} is not the state dict of a DDP model's method")
        self._open().state.load_state_dict(state_dict)
        if self._discarded is not None:
            self._discarded.forget()

    def close(self) -> None:
        """Synchronize, and let the model average dense gradients again. Collective.

        Further calls do nothing. `traffic` and `state_dict` remain available.
        """
        if self._release.alive:
            try:
                self._strategy.average()
            finally:
                self._detach()

    def _detach(self) -> None:
        _states.discard(self)
        self._release()
        self._reducer.release()
        if self._owns_buffers and (ddp := self._ddp()) is not None:
            ddp.broadcast_buffers = True

    def _open(self) -> Strategy:
        if not self._release.alive:
            raise UsageError(
                "this state is closed, by close() or by a later registration for its parameters"
            )
        return self._strategy


def _all_finite(gradients: list[torch.Tensor]) -> bool:
    sums = [x.sum(dtype=torch.promote_types(x.dtype, torch.float32)) for x in gradients]
    return not sums or bool(torch.stack([x.to(sums[0].device) for x in sums]).isfinite().all())


def _unwrap_ddp(model: Any) -> DistributedDataParallel:
    ddp = torch_compat.uncompiled(model)
    if not isinstance(ddp, DistributedDataParallel):
        raise UsageError(
            f"model is a {type(model).__name__}: pass the DistributedDataParallel that wraps it, "
            "or without DDP use mt.DistributedOptimizer(optimizer, model, compressor=...)"
        )
    if ddp.skip_all_reduce_unused_params:  # the hook might never get the last bucket
        raise UsageError("the model has skip_all_reduce_unused_params=True: leave it out")
    if torch_compat.has_python_reducer(ddp):
        raise UsageError(
            "the model was created with optimize_ddp='python_reducer', which gives a hook no "
            "gradient buckets: leave that setting of torch.compile at its default"
        )
    return ddp


def _torch_optimizer(optimizer: Any) -> Optimizer:
    """Return `optimizer` without the wrappers of Accelerate and Lightning."""
    while isinstance(getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = optimizer.optimizer
    if isinstance(optimizer, DistributedOptimizer) or not isinstance(optimizer, Optimizer):
        raise UsageError(f"optimizer={optimizer!r:.60}: pass the plain torch optimizer")
    return optimizer


def _check_options(
    ddp: DistributedDataParallel,
    optimizer: Optimizer | None,
    named: dict[str, torch.nn.Parameter],
    compressor: Any,
    synchronizer: Any,
    scaler: Any,
) -> Options:
    """Return the options of a `Strategy`; raise UsageError for an invalid one. Local."""
    options = resolve_method(compressor, synchronizer)
    compressor, method = options["compressor"], options["synchronizer"]
    if traits_of(method).replaces_step:
        raise UsageError(
            f"synchronizer={method!r} replaces optimizer.step(): remove DDP and use "
            "mt.DistributedOptimizer, or choose 'local_sgd', 'diloco', 'sparse_loco', 'cocod', "
            "'easgd' or 'gossip'"
        )
    options.update(schedule="wait_free", algorithm="auto")
    options.update(buffers="broadcast" if ddp.broadcast_buffers else "local")
    if scaler is not None and not isinstance(scaler, torch.amp.GradScaler):
        raise UsageError(f"scaler={scaler!r:.60}: pass a torch.amp.GradScaler, or leave it out")
    groups: Any = optimizer or SimpleNamespace(param_groups=[])
    check_combination(options, groups)
    compressors.assign_compressors(compressor, list(named.values()), list(named))
    if method is None:
        return options
    if hasattr(optimizer, "consolidate_state_dict"):
        raise UsageError(
            "ZeroRedundancyOptimizer broadcasts parameters in every step, so ranks cannot take "
            "local steps: use a plain torch optimizer"
        )
    stepped = {id(p) for group in groups.param_groups for p in group["params"] if p.requires_grad}
    for name in (name for name, param in named.items() if id(param) not in stepped):
        raise UsageError(
            f"the optimizer lacks parameter {name!r}, and a synchronizer needs one optimizer for "
            "the whole model: use parameter groups, or freeze it before you create the DDP model"
        )
    if stepped - set(map(id, named.values())):
        raise UsageError(
            "the optimizer has a parameter that DDP does not synchronize: give such parameters an "
            "optimizer of their own"
        )
    ignored = [name for name, _ in ddp.module.named_buffers() if name in ddp.parameters_to_ignore]
    if ignored and ddp.broadcast_buffers:
        raise UsageError(
            f"DDP ignores buffer {ignored[0]!r}, but a synchronizer broadcasts all buffers or "
            "none: turn off DDP's synchronization of buffers"
        )
    return options


def _check_sparse(name: str, device: torch.device, group: Any, options: Options) -> None:
    method = options["synchronizer"]  # local steps reduce no gradients, except in a warm-up
    reduces = group.size() > 1 and (method is None or traits_of(method).start)
    if reduces and f"{device.type}:nccl" in dist.get_backend_config(group):
        raise UsageError(
            f"parameter {name!r} has sparse gradients, which NCCL cannot all-reduce: create its "
            "module with sparse=False, or use gloo"
        )


def _check_group(comm: Any, options: Options, sparse: bool) -> None:
    """Raise UsageError if the synchronizer cannot run on these ranks."""
    method = options["synchronizer"]
    traits_of(method).check(comm.size, options["compressor"])
    if getattr(comm, "single_queue", False) and not traits_of(method).same_order:
        raise UsageError(
            f"synchronizer={method!r} communicates in a different order on each rank, which this "
            "process group cannot: leave out waits, or use mpitrain's backend"
        )
    if sparse and traits_of(method).between == "nodes":
        raise UsageError("between='nodes' does not take sparse gradients under DDP: leave it out")
