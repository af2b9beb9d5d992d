"""Builds and releases everything that depends on an optimizer's ranks and parameter list."""

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import unserializable_hook

from mpitrain import compressors, trace
from mpitrain.comm import replicas
from mpitrain.comm.announcing import FirstStep
from mpitrain.compressors.stats import Meter
from mpitrain.errors import UsageError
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
from mpitrain.optim.step_checks import SameBatchesCheck
from mpitrain.optim.updates import heap
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import data_of
from mpitrain.utils.torch_compat import disable_dynamo, never_compile


class ModelTensors:
    """The tensors of a model and its optimizer at one moment."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
        self.optimizer, self.model = optimizer, model
        self.params = parameters_of(optimizer)
        self.names = replicas.names(model, self.params)
        self.ids, self.group_count = set(map(id, self.params)), len(optimizer.param_groups)
        self.parameters = dict(model.named_parameters())
        self.parameters.update(zip(self.names, self.params, strict=True))
        self.tensors: dict[str, torch.Tensor] = {**self.parameters, **dict(model.named_buffers())}
        self.lazy = {name for name, tensor in self.tensors.items() if is_lazy(tensor)}

    def check(self, options: Options, size: int) -> None:
        """Raise UsageError if these tensors cannot be trained with `options` on `size` ranks."""
        check_combination(options, self.optimizer)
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

    def compare(self, options: Options, comm: Comm, first_group: int = 0) -> None:
        """Raise Disagreement if ranks differ, in hyperparameters only from `first_group` on."""
        groups = [
            group if number >= first_group else {"params": group["params"]}
            for number, group in enumerate(self.optimizer.param_groups)
        ]
        optimizer = SimpleNamespace(param_groups=groups) if first_group else self.optimizer
        replicas.compare(replicas.facts(self.model, optimizer, self.names, options), comm)

    def new_tensors(self, old: "ModelTensors | None" = None) -> dict[str, torch.Tensor]:
        """Return the initialized tensors that were lazy in `old`, or not in its optimizer."""
        added = self.ids - old.ids if old else ()
        return {
            name: tensor.data if old else tensor  # a write to `data` does not invalidate a graph
            for name, tensor in self.tensors.items()
            if name not in self.lazy and (old is None or name in old.lazy or id(tensor) in added)
        }


class Coordinator:
    """The hooks, buckets, channels, strategy, update, autotuning, join state and checks.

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
        self.replica, optimizer, model = replica, replica.optimizer, replica.model
        params, names = replica.shaped(), replica.names
        if options["schedule"] in DEFERRED and replica.lazy.intersection(names):
            options = {**options, "schedule": "wait_free"}  # they need the shape of every parameter
        self._cleanup = cleanup = ExitStack()  # no callback may refer to this object
        self.release = weakref.finalize(self, cleanup.close)
        self.release.atexit = False
        self.same_batches = SameBatchesCheck(params, comm)
        cleanup.callback(self.same_batches.close)
        hooks = Hooks(params)
        self.strategy = strategy = Strategy(
            comm=comm,
            model=model,
            optimizer=optimizer,
            params=params,
            names=names,
            options=options,
            sync=sync,
            set_hooks=hooks.feed,
            cleanup=cleanup,
            others=dict(model.named_parameters()),
            meter=meter,
        )
        channel, group = strategy.channel, strategy.gradient_comm
        control = None if strategy.between_nodes else comm.control  # it spans all ranks
        schedule = schedules.AUTO if options["schedule"] == "auto" else options["schedule"]
        self.gradients = gradients = Gradients(
            *(params, names, channel, strategy.transport, schedules.TABLE[schedule]),
            BUCKET_BYTES if options["bucket_bytes"] == "auto" else options["bucket_bytes"],
            on_begin=control.start if control else lambda: None,
            buffers=strategy.buffers,
            sparse=sparse_parameters(model, params),
            rows=lambda sparse: exchange_rows(sparse, channel, group.rank, group.size),
            place=(group.rank, group.size),
            trim=heap.trim,
            **{**updates.layout(schedule, group.size, strategy.on_device), **strategy.layout},
        )
        self.changes = ChangeTracker(gradients, control)
        self._add_update(options, schedule)
        self._add_autotuner(comm, options, schedule)
        self.joining = Joining(optimizer, gradients, comm, model, strategy.rounds, sync)
        self.consistency = ConsistencyCheck(optimizer, gradients, comm, sync, strategy.drift)
        self.first_step: FirstStep | None = FirstStep(comm)
        if trace.started():  # before the gradient hooks, which wait at the end of backward
            cleanup.callback(Phases(model).detach)
        cleanup.callback(hooks.detach)
        if group.size > 1 and (strategy.between_nodes or not strategy.rounds.local):
            hooks.attach(gradients)
        self._watch_model(comm, on_lazy_init)

    def _watch_model(self, comm: Comm, on_lazy_init: Callable[[], object]) -> None:
        self.strategy.watch_model(self.replica.model, "optimizer")
        self._watch_lazy_modules(weakref.WeakMethod(on_lazy_init))
        self._watch_for_ddp(comm)
        if self.strategy.sees_discards:
            self._watch_for_zeroed_gradients()

    def _add_update(self, options: Options, schedule: str) -> None:
        replica, strategy, comm = self.replica, self.strategy, self.strategy.metered_comm
        self.update = updates.make(
            schedule, replica.optimizer, self.gradients, replica.model, comm, options["shard_state"]
        )
        detach = self.update.detach if comm.size > 1 else lambda: None
        self._cleanup.callback(strategy.gradient_comm.retire, strategy.channel, detach)

    def _add_autotuner(self, comm: Comm, options: Options, schedule: str) -> None:
        tune_buckets = options["bucket_bytes"] == "auto"
        tuned = options["schedule"], crowded(comm.local_size), tune_buckets and comm.size > 1
        if self.strategy.over_nccl:  # autotuning uses the host's clock, and the host does not wait
            tuned = schedule, False, False
        self.autotuner = Trials(self.gradients, *tuned, comm, self.update.synchronize)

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
        ranks, replica = getattr(comm, "_ranks", range(comm.size)), self.replica
        self.double_reduction = DoubleReduction(
            "mt.DistributedOptimizer",
            replica.params,
            ranks,
            comm.rank,
            replica.model,
            self.gradients,
        )
        close = weakref.WeakMethod(self.double_reduction.close)  # it refers to the model
        self._cleanup.callback(lambda: (method := close()) and method())

    def _watch_lazy_modules(self, callback: Callable[[], Callable[[], object] | None]) -> None:
        def hook(module: torch.nn.Module, args: object) -> None:  # runs after torch's own
            if (method := callback()) is not None:
                method()

        for name in {name.rpartition(".")[0] for name in self.replica.lazy}:
            module = self.replica.model.get_submodule(name)
            self._cleanup.callback(left_behind.before(module, disable_dynamo(hook)).remove)

    def pin_buckets(self) -> None:
        """Before a save, stop tuning the buckets if results depend on them. Collective."""
        comm = self.strategy.gradient_comm
        if self.strategy.codecs or (comm.size > 2 and not getattr(comm, "reproducible", False)):
            self.autotuner.pin()

    def end_first_step(self) -> None:
        """Stop extending the timeout for the first step."""
        if self.first_step is not None:
            self.first_step.end()
            self.first_step = None

    def finish(self, average: bool) -> None:
        """Complete everything in flight and gather sharded state. Collective.

        With `average`, optimizer state that differs between ranks is averaged too. Residuals are
        not, because `close()` drops them.
        """
        groups, known = self.replica.optimizer.param_groups, self.replica.ids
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
