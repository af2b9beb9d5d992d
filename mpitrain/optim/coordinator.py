"""Builds and releases everything that depends on an optimizer's ranks and parameter list."""

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import unserializable_hook

from mpitrain import compressors, trace
from mpitrain.comm import replicas
from mpitrain.comm.announcing import FirstStep
from mpitrain.comm.comparison import check_equal
from mpitrain.compressors.stats import Meter
from mpitrain.errors import UsageError
from mpitrain.executors.engine.control import Control
from mpitrain.gradients import left_behind
from mpitrain.gradients import schedule as schedules
from mpitrain.gradients.arena import BUCKET_BYTES
from mpitrain.gradients.bucket_assignment.trials import Trials, crowded
from mpitrain.gradients.exchange import Gradients
from mpitrain.gradients.hooks import Hooks
from mpitrain.gradients.phases import Phases
from mpitrain.gradients.reducer_state import ChangeTracker
from mpitrain.gradients.rows import exchange_rows, sparse_parameters
from mpitrain.optim import updates
from mpitrain.optim.consistency import ConsistencyCheck
from mpitrain.optim.double_reduction import DoubleReduction
from mpitrain.optim.hooks.discarded_gradients import all_cleared
from mpitrain.optim.joining import Joining
from mpitrain.optim.method.strategy import Strategy
from mpitrain.optim.options import (
    DEFERRED,
    Options,
    check_combination,
    check_no_optimizer_in_backward,
    check_storage,
)
from mpitrain.optim.same_batches import SameBatchesCheck
from mpitrain.optim.sync_batch_norm_check import SyncBatchNormCheck
from mpitrain.optim.updates import heap
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import data_of
from mpitrain.utils.torch_compat import disable_dynamo, never_compile

Closure = Callable[[], Any]  # as for a torch optimizer's `step`


class ModelTensors:
    """The tensors of this rank's replica, a model and its optimizer, at one moment."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
        self.optimizer = optimizer
        self.model = model
        self.params = parameters_of(optimizer)
        self.names = replicas.names(model, self.params)
        self.ids = set(map(id, self.params))
        self.group_count = len(optimizer.param_groups)
        self.parameters = dict(model.named_parameters())
        self.parameters.update(zip(self.names, self.params, strict=True))
        self.tensors: dict[str, torch.Tensor] = {**self.parameters, **dict(model.named_buffers())}
        self.lazy = {name for name, tensor in self.tensors.items() if is_lazy(tensor)}

    def check(self, options: Options, size: int) -> None:
        """Raise UsageError if these tensors cannot be trained with `options` on `size` ranks."""
        check_combination(options, self.optimizer)  # again, because groups may have been added
        traits_of(options["synchronizer"]).check(size, options["compressor"])
        in_model = set(map(id, self.model.parameters()))
        if any(is_lazy(p) and id(p) not in in_model for p in self.params):
            raise UsageError("the optimizer has a lazy parameter that is not in the model; add it")
        if size > 1:
            check_no_optimizer_in_backward(dict(zip(self.names, self.params, strict=True)))
            check_storage({name: data_of(x)[0] for name, x in self.parameters.items()})
            if options["compressor"] is not None:  # raises for a pattern without a match
                compressors.assign_compressors(options["compressor"], self.shaped(), self.names)

    def shaped(self) -> list[torch.nn.Parameter]:
        """Return `params` with an empty, frozen placeholder for each uninitialized one."""
        return [
            torch.nn.Parameter(torch.empty(0, device=p.device), False) if is_lazy(p) else p
            for p in self.params
        ]

    def compare_with_other_ranks(self, options: Options, comm: Comm, first_group: int = 0) -> None:
        """Raise Disagreement if ranks differ, in hyperparameters only from `first_group` on."""
        groups = [
            group if number >= first_group else {"params": group["params"]}
            for number, group in enumerate(self.optimizer.param_groups)
        ]
        optimizer = SimpleNamespace(param_groups=groups) if first_group else self.optimizer
        check_equal(replicas.facts(self.model, optimizer, self.names, options), comm)

    def new_tensors(self, old: "ModelTensors | None" = None) -> dict[str, torch.Tensor]:
        """Return the initialized tensors that were lazy in `old`, or not in its optimizer."""
        initialized = {name: x for name, x in self.tensors.items() if name not in self.lazy}
        if old is None:
            return initialized
        added = self.ids - old.ids
        return {
            name: tensor.data  # a write to `data` does not invalidate a graph
            for name, tensor in initialized.items()
            if name in old.lazy or id(tensor) in added
        }


class Coordinator:
    """The parts of a `DistributedOptimizer` that depend on its parameter list.

        strategy       the compressor and the synchronizer: what is sent, and when
        gradients      fills the buckets in backward, and leaves the averages in `p.grad`
        update         runs the wrapped optimizer: at once, deferred or sharded
        autotuner      chooses the schedule and the bucket assignment
        joining        lets ranks without batches follow the others
        consistency    what the ranks compare after each round

    The constructor is collective and needs equal replicas. The method `on_lazy_init` is held
    weakly, and called when a lazy module has created its parameters. `release()` removes the hooks
    and returns the channels without communicating; it also runs when this object is collected.
    """

    def __init__(
        self,
        replica: ModelTensors,
        comm: Comm,
        options: Options,
        sync: SchedulerSync,
        on_lazy_init: Callable[[], object],
        meter: Meter | None = None,
    ) -> None:
        self.replica = replica
        self._cleanup = ExitStack()  # no callback may refer to this object
        self.release = weakref.finalize(self, self._cleanup.close)
        self.release.atexit = False
        options = _with_usable_schedule(options, replica)
        schedule = schedules.AUTO if options["schedule"] == "auto" else options["schedule"]
        params = replica.shaped()

        self.same_batches = SameBatchesCheck(params, comm)  # its hooks must run before `hooks`
        self._cleanup.callback(self.same_batches.close)
        hooks = Hooks(params)
        self.strategy = Strategy(
            comm=comm,
            model=replica.model,
            optimizer=replica.optimizer,
            params=params,
            names=replica.names,
            options=options,
            sync=sync,
            set_hooks=hooks.feed,
            cleanup=self._cleanup,
            others=dict(replica.model.named_parameters()),
            meter=meter,
        )
        control = (
            None if self.strategy.communication.between_nodes else comm.control
        )  # it spans all ranks
        self.gradients = self._create_reducer(params, schedule, options["bucket_bytes"], control)
        self.changes = ChangeTracker(self.gradients, control)
        self.update = self._create_update(schedule, options["shard_state"])
        self.autotuner = self._create_autotuner(comm, options, schedule)
        self.joining = Joining(
            replica.optimizer, self.gradients, comm, replica.model, self.strategy.rounds, sync
        )
        self.consistency = ConsistencyCheck(
            replica.optimizer,
            self.gradients,
            comm,
            sync,
            self.strategy.drift,
            self.strategy.user_options,
        )
        self.first_step: FirstStep | None = FirstStep(comm)
        self._attach_gradient_hooks(hooks)
        self._watch_model(comm, on_lazy_init)

    def _create_reducer(
        self,
        params: list[torch.nn.Parameter],
        schedule: str,
        bucket_bytes: int | str,
        control: Control | None,
    ) -> Gradients:
        strategy = self.strategy
        channel = strategy.communication.channel
        group = strategy.communication.gradient_comm
        layout = (
            updates.layout(schedule, group.size, strategy.communication.on_device) | strategy.layout
        )
        return Gradients(
            params,
            self.replica.names,
            lane=channel,
            transport=strategy.communication.transport,
            schedule=schedules.TABLE[schedule],
            limit=BUCKET_BYTES if bucket_bytes == "auto" else bucket_bytes,
            on_begin=control.start if control else lambda: None,
            buffers=strategy.communication.buffers,
            sparse=sparse_parameters(self.replica.model, params),
            rows=lambda sparse: exchange_rows(sparse, channel, group.rank, group.size),
            place=(group.rank, group.size),
            trim=heap.trim,
            **layout,
        )

    def _create_update(self, schedule: str, shard_state: bool | None) -> Any:
        replica = self.replica
        strategy = self.strategy
        comm = strategy.communication.metered_comm
        update = updates.make(
            schedule, replica.optimizer, self.gradients, replica.model, comm, shard_state
        )
        detach = update.detach if comm.size > 1 else lambda: None
        self._cleanup.callback(
            strategy.communication.gradient_comm.retire, strategy.communication.channel, detach
        )
        return update

    def _create_autotuner(self, comm: Comm, options: Options, schedule: str) -> Trials:
        # Autotuning uses the host's clock, and over NCCL the host does not wait.
        can_time = not self.strategy.communication.over_nccl
        return Trials(
            self.gradients,
            schedule=options["schedule"] if can_time else schedule,
            crowded=can_time and crowded(comm.local_size),
            cut=can_time and options["bucket_bytes"] == "auto" and comm.size > 1,
            comm=comm,
            quiet=self.update.synchronize,
        )

    def _attach_gradient_hooks(self, hooks: Hooks) -> None:
        strategy = self.strategy
        if trace.started():  # before the gradient hooks, which wait at the end of backward
            self._cleanup.callback(Phases(self.replica.model).detach)
        self._cleanup.callback(hooks.detach)
        reduces_in_backward = strategy.communication.between_nodes or not strategy.rounds.local
        if reduces_in_backward and strategy.communication.gradient_comm.size > 1:
            hooks.attach(self.gradients)

    def _watch_model(self, comm: Comm, on_lazy_init: Callable[[], object]) -> None:
        self.strategy.watch_model(self.replica.model, "optimizer")
        self._watch_lazy_modules(weakref.WeakMethod(on_lazy_init))
        self._watch_for_ddp(comm)
        if comm.size > 1:
            norms = SyncBatchNormCheck(self.replica.parameters.values(), self.replica.model)
            self._cleanup.callback(norms.close)
        if self.strategy.sees_discards:
            self._watch_for_zeroed_gradients()

    def _watch_for_zeroed_gradients(self) -> None:
        """Discard residuals after `model.zero_grad(set_to_none=False)`, which we do not see."""
        reference = weakref.ref(self)

        def hook(_: torch.Tensor) -> None:  # runs before the gradient is accumulated
            if (parts := reference()) is not None:
                gradients = parts.gradients
                if gradients.settled and not gradients.open and all_cleared(gradients.params):
                    parts.strategy.zero_grad()

        wrapped = unserializable_hook(never_compile(hook))
        for param in (param for param in self.gradients.params if param.requires_grad):
            self._cleanup.callback(param.register_hook(wrapped).remove)

    def _watch_for_ddp(self, comm: Comm) -> None:
        ranks = comm.job_ranks
        replica = self.replica
        self.double_reduction = DoubleReduction(
            "mt.DistributedOptimizer",
            replica.params,
            ranks,
            comm.rank,
            replica.model,
            self.gradients,
        )
        close = weakref.WeakMethod(self.double_reduction.close)  # it refers to the model
        self._cleanup.callback(_call_if_alive, close)

    def _watch_lazy_modules(self, callback: weakref.WeakMethod[Any]) -> None:
        def hook(module: torch.nn.Module, args: object) -> None:  # runs after torch's own
            _call_if_alive(callback)

        for name in {name.rpartition(".")[0] for name in self.replica.lazy}:
            module = self.replica.model.get_submodule(name)
            self._cleanup.callback(left_behind.before(module, disable_dynamo(hook)).remove)

    # -- a training step -------------------------------------------------------------------------

    def begin_step(self, closure: Closure | None) -> Closure | None:
        """Prepare the ranks and the method for the update; return the closure to step with."""
        gradients = self.gradients
        if gradients.attendance.joining:  # ranks without batches need the gradients too
            gradients.settle()
            self.joining.begin_step()
        return self.strategy.before_step(closure, reduced=lambda: gradients.settled)

    def update_parameters(self, closure: Closure | None, amp: dict[str, Any]) -> Any:
        """Average the gradients unless backward has, and run the wrapped optimizer's `step`.

        `Whole.step` in `updates` does both, or its deferred or sharded form. A synchronizer may
        wrap that call. `amp` holds the attributes that a GradScaler sets on the optimizer.
        """
        return self.strategy.update(self.update.step, closure, amp)

    def mark_gradients_used(self) -> None:
        """End the step for the parts that follow gradients. Their checks need no message."""
        self.same_batches.step()
        self.gradients.changed()
        self.gradients.interruption.ranks.clear()
        self.changes.note()
        if self.strategy.needs_scale:
            self.consistency.check_scaler_known()
        self.end_first_step()

    def end_first_step(self) -> None:
        """Stop extending the timeout for the first step."""
        if self.first_step is not None:
            self.first_step.end()
            self.first_step = None

    def discard_gradients(self) -> None:
        """Forget the backward passes after the last step, before the gradients are cleared."""
        self.gradients.end_early()
        self.gradients.changed()
        self.joining.cleared = True
        self.strategy.zero_grad()

    # -- saving, rebuilding and closing ----------------------------------------------------------

    def pin_buckets(self) -> None:
        """Before a save, stop tuning the buckets if results depend on them. Collective."""
        comm = self.strategy.communication.gradient_comm
        sum_order_varies = comm.size > 2 and not getattr(comm, "reproducible", False)
        if self.strategy.communication.codecs or sum_order_varies:
            self.autotuner.pin()

    def continue_from(self, old: "Coordinator") -> None:
        """Take over the state of a finished Coordinator with other parameters."""
        self.strategy.continue_from(old.strategy)
        self.double_reduction.found = old.double_reduction.found
        self.gradients.syncing = old.gradients.syncing

    def finish(self, average: bool) -> None:
        """Complete everything in flight and gather sharded state. Collective.

        With `average`, optimizer state that differs between ranks is averaged too. Residuals are
        not, because `close()` drops them.
        """
        groups = self.replica.optimizer.param_groups
        known = self.replica.ids
        all_groups = list(groups)  # updates in flight were computed without the new groups
        groups[:] = [g for g in groups if not g["params"] or known & set(map(id, g["params"]))]
        try:
            if self.gradients.keeper is not None:  # gathering would overwrite local gradients
                self.gradients.settle(self.changes.unchanged_on_all_ranks)
            self.gradients.end()
            self.update.close()
            if average:
                self.strategy.average(residuals=False)
            else:
                self.strategy.drain()
        finally:
            groups[:] = all_groups
        self.joining.close()


def _with_usable_schedule(options: Options, replica: ModelTensors) -> Options:
    """Deferred updates need the shape of every parameter, so they wait for lazy modules."""
    if options["schedule"] in DEFERRED and replica.lazy.intersection(replica.names):
        return {**options, "schedule": "wait_free"}
    return options


def _call_if_alive(reference: weakref.WeakMethod[Any]) -> None:
    method = reference()
    if method is not None:
        method()
