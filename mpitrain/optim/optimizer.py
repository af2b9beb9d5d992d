"""A torch optimizer that steps with the gradients averaged over all ranks.

Start with `DistributedOptimizer.__init__` and `DistributedOptimizer.step`. The work of backward is
done by hooks, which fill buckets and all-reduce them, so that `p.grad` is the average at its end.

A `Coordinator` holds the hooks and all other parts that depend on the parameter list. It is rebuilt
when that list changes. The wrapper keeps its identity, so that schedulers stay valid, and owns what
outlasts a rebuild: the step count, the byte counts and the save requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple, NoReturn, TypedDict
from weakref import WeakValueDictionary

import torch
from typing_extensions import Unpack

from mpitrain import trace
from mpitrain.comm import comparison, replicas
from mpitrain.comm.metered import metered
from mpitrain.comm.world import current
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients.exchange import Gradients
from mpitrain.optim.coordinator import Closure, Coordinator, ModelTensors
from mpitrain.optim.method.dcp_state import USE_STATEFUL, Stateful
from mpitrain.optim.options import Options, check_momentum, check_options
from mpitrain.runtime import handled
from mpitrain.runtime import steps as process_steps
from mpitrain.runtime.preemption.ending import Ending, announce_saves
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.inner.optimizer_state import compare_state
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument, traits_of
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits, CommunicationState
from mpitrain.utils.dynamo import as_called, pauses_compiler
from mpitrain.utils.optimizer_list import SAVE_PER_RANK, has_known_step
from mpitrain.utils.protocols import Comm
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import never_compile, to_cpu

_wrappers: WeakValueDictionary[int, DistributedOptimizer] = WeakValueDictionary()  # by id


class _NoKeywords(TypedDict):
    """Lets type checkers reject what `**unknown` takes only to suggest the nearest name."""


class _SaveRequests:
    """Tells whether the control all-reduce of the last step has brought a request to save."""

    def __init__(self, comm: Comm) -> None:
        self.in_last_step = False
        self._control = comm.control
        self._seen = comm.control.saves  # it counts the requests for all optimizers of `comm`

    def end_round(self) -> None:
        self.in_last_step = self._control.saves > self._seen
        self._seen = self._control.saves

    def continue_round(self) -> None:
        self.in_last_step = False


class _ParameterCheck:
    """Compares all parameters bitwise between the ranks, for the option `check_every`."""

    def __init__(self, comm: Comm) -> None:
        self._comm = comm
        self._unchecked_steps = 0

    def compare_if_due(self, parts: Coordinator, every: int) -> None:
        """Call it after each step. Within a round of local steps, it waits for the round's end."""
        if parts.strategy.rounds.uneven:
            return  # the other ranks do not make this step, so their count would differ
        self._unchecked_steps += 1
        if 0 < every <= self._unchecked_steps and parts.strategy.rounds.in_sync:
            self._compare(parts)

    def compare_after_join(self, parts: Coordinator, every: int) -> None:
        """Make up for the comparisons that local steps have left out within `join`."""
        rounds = parts.strategy.rounds
        if every and rounds.local and rounds.in_sync and not rounds.uneven:
            self._compare(parts)

    def _compare(self, parts: Coordinator) -> None:
        self._unchecked_steps = 0
        gradients = parts.gradients
        comparison.check_equal_bits(gradients.names, gradients.params, self._comm)


class _EmptyStateDict(NamedTuple):
    """The containers in a state dict that we returned before the optimizer had any state."""

    state: dict[Any, Any]
    params: list[Any]  # of the first group


class DistributedOptimizer(torch.optim.Optimizer):
    """Wrap a torch optimizer so that every rank steps with the average gradient.

    All ranks must call it. It checks that their models and options are equal, and broadcasts
    parameters and buffers from rank 0. If the loss is a mean over the batch, n ranks with batch
    size b compute what one process computes with batch size n * b. During backward, `p.grad` is
    None while its bucket is in flight, unless the program has gradient hooks. Afterwards it is the
    average, or None if no rank used `p`.

    The wrapper shares `param_groups`, `state` and `defaults` with `optimizer`, so schedulers,
    GradScaler and torch's `clip_grad_norm_` work with it. An earlier wrapper of the same
    parameters is closed if both would reduce them in backward, or if it shards `optimizer`; on one
    rank and with local steps it stays open. Lazy modules are broadcast in their first forward,
    which all ranks must therefore run; until then "priority" and "dear" act as "wait_free".

    Args:
        optimizer: Any torch optimizer. Only its parameters have their gradients reduced.
        model: The module that holds the parameters.
        comm: The Communicator; by default that of `mpitrain.init`.
        schedule: When gradients are reduced and parameters updated: "at_end", "wait_free",
            "priority" or "dear". "auto" times the first two and keeps the faster. With the last
            two, `step` returns early, and using a parameter waits for its update.
        algorithm: "auto", "library" or an all-reduce algorithm. "dear" chooses its own.
        bucket_bytes: The maximum size of a bucket, which holds at least one parameter. "auto"
            tunes the bucket assignment in the first steps.
        compressor: A name such as "int8", an object such as `TopK(0.05)`, or a dict by parameter
            name such as `{"embed.*": TopK(0.01), "*.weight": "int8"}`, where the first match
            counts. "auto" uses bf16 if that is faster. Small tensors are sent dense.
        synchronizer: "bsp" averages gradients in every step. Other names, and objects such as
            `LocalSGD(every=16)`, synchronize less strictly or send less; `p.grad` can be local.
        shard_state: With "dear", False keeps the whole optimizer state on every rank.
        check_every: Compare all parameters bitwise between ranks every so many steps; 0 for never.
            With local steps, the comparison waits for the end of the round, or of a `join` block.
        buffers: How persistent buffers stay equal: "broadcast" from rank 0 as in DDP, "mean" for
            floating-point ones, or "local". This happens at the end of backward, or in `step`
            for a buffer that another backward still needs.
        scaler: The GradScaler; needed for error feedback and synchronizers other than "bsp".

    Attributes:
        inner: The wrapped optimizer.
        steps: The number of steps applied to the model; equal on all ranks after `synchronize`.

    Raises:
        UsageError: An argument is invalid. No rank has communicated yet.
        Disagreement: On all ranks, if their models or options differ.

    Example:
        ```python
        optimizer = mt.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model)
        ```
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module,
        comm: Comm | None = None,
        schedule: str = "auto",
        algorithm: str = "auto",
        bucket_bytes: int | str = "auto",
        compressor: CompressorArgument = None,
        synchronizer: SynchronizerArgument = "bsp",
        shard_state: bool | None = None,
        check_every: int = 0,
        buffers: str = "broadcast",
        scaler: torch.amp.GradScaler | None = None,
        **unknown: Unpack[_NoKeywords],
    ) -> None:
        options = check_options(
            unknown,
            optimizer,
            model,
            DistributedOptimizer,
            schedule=schedule,
            algorithm=algorithm,
            bucket_bytes=bucket_bytes,
            compressor=compressor,
            synchronizer=synchronizer,
            shard_state=shard_state,
            check_every=check_every,
            buffers=buffers,
        )
        self._set_attributes(optimizer, comm or current(), options, scaler)
        replica = ModelTensors(optimizer, model)
        replica.check(options, self.comm.size)
        check_momentum(options, optimizer, self.comm)
        polling.possible = True  # the program may read `stop_requested`, even if rarely

        # From here on the ranks communicate.
        replica.compare_with_other_ranks(options, self.comm)
        self._close_conflicting_wrappers(replica)
        self._broadcast_from_rank_0(replica.new_tensors())
        self._build_parts(replica)
        _wrappers[id(self)] = self

    def _set_attributes(
        self,
        optimizer: torch.optim.Optimizer,
        comm: Comm,
        options: Options,
        scaler: torch.amp.GradScaler | None,
    ) -> None:
        self.inner = optimizer
        self.comm = comm
        self.check_every: int = options["check_every"]
        super().__setstate__({})  # initializes torch's hooks, but no state or groups
        self.asynchronous = traits_of(options["synchronizer"]).own_pace
        self.companions = SchedulerSync(optimizer, scaler)
        self.steps = 0
        self._options = options
        self._coordinator: Coordinator | None = None  # None while this wrapper is closed
        self._in_join = False
        self._parameter_check = _ParameterCheck(comm)
        self._save_requests = _SaveRequests(comm)
        self._meter = Meter(comm.size, comm.nodes, comm.rank)
        self._waited_before = 0.0  # seconds, with earlier Coordinators
        self._empty_state_dict: _EmptyStateDict | None = None  # see `_dcp_skipped_state`

    # -- a training step -------------------------------------------------------------------------

    @pauses_compiler
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters, and return what the wrapped optimizer's `step` returns.

        All ranks must call it, also one whose backward reached no parameter.

        Args:
            closure: As in torch. Its loss is averaged, so that all ranks decide alike.

        Raises:
            Disagreement: The ranks called different collectives, or differ in hyperparameters,
                dataset or weights.
            UsageError: The optimizer is closed, or all ranks train on the same batches.
        """
        closure = self._adopt_new_parameters(closure)
        parts = self._parts
        with trace.span("optimizer"):
            closure = parts.begin_step(closure)
            result = parts.update_parameters(closure, amp=vars(self))
            self._end_round_if_due(parts)
            parts.mark_gradients_used()
        self._record_step(parts)
        self._parameter_check.compare_if_due(parts, every=self.check_every)
        parts.strategy.faults.raise_noted()
        return result

    def _end_round_if_due(self, parts: Coordinator) -> None:
        """Commit the residuals, and let the synchronizer act. Without one, a step is a round."""
        round_ended = parts.strategy.commit_and_synchronize()
        if round_ended:
            self._end_round()
        else:
            self._save_requests.continue_round()

    def _end_round(self) -> None:
        """Do what all ranks do together after a round. In `join`, also those without batches."""
        parts = self._parts
        rounds = parts.strategy.rounds
        buffers = parts.strategy.communication.buffers
        if buffers.enabled:
            buffers.update()
        # The control all-reduce carries requests to stop or to save. The next one, a round later,
        # compares this checksum.
        checksum = parts.consistency.checksum(rounds)
        self.comm.control.finish(parts.gradients.lane.lane, checksum)
        parts.same_batches.compare(parts.strategy.faults)
        self._save_requests.end_round()
        if not (parts.autotuner.over or rounds.local):
            parts.autotuner.step()

    def _record_step(self, parts: Coordinator) -> None:
        """Advance `steps`, and tell those that report on the run's progress."""
        self.steps += parts.strategy.pop_steps(default=1)
        self.comm.note_step(self.steps)  # for the watchdog's status page
        process_steps.made += 1  # for the launcher; it counts the calls of all optimizers
        trace.step(self.steps)

    @never_compile
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients as in torch: to None, or to zeros if `set_to_none` is False.

        It communicates only to complete a backward that raised, or to take in a parameter group
        that was added to the wrapped optimizer directly.
        """
        parts = self._coordinator
        if parts is None:
            return self.inner.zero_grad(set_to_none=set_to_none)
        if len(self.inner.param_groups) != parts.replica.group_count:
            parts = self._refresh()
        parts.discard_gradients()
        self.inner.zero_grad(set_to_none=set_to_none)
        parts.changes.note()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context for gradient accumulation, in which backward does not communicate.

        Run the last backward of a step outside it; otherwise `step` reduces, without overlap.
        """
        was_syncing = self.gradients.syncing
        self.gradients.syncing = False
        try:
            yield
        finally:
            if self._coordinator is not None:  # the body may have replaced or closed it
                self.gradients.syncing = was_syncing
                self.gradients.changed()

    @never_compile
    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip the averaged gradients to `max_norm`, and return their previous `norm_type` norm.

        All ranks must call it, and all get the same norm. It also works with "dear". With local
        steps, each replica clips its own gradients, and gets their norm.
        """
        return self._parts.update.clip_grad_norm_(max_norm, norm_type)

    @never_compile
    @handled.noting
    def synchronize(self, gradients: bool = True) -> None:
        """Wait until all gradients are averaged and all parameters are updated.

        All ranks must call it. With local steps it ends the round; see also `averaged_model`.
        If nothing is pending, it costs one all-reduce of 64 bytes; with local steps, one pass over
        the parameters to compare their digests.

        With local steps, call it before you write to the weights, as when you load a state dict or
        merge an adapter, and write the same values on all ranks. Otherwise the write counts as
        training, and the outer momentum of a DiLoCo applies it several times. In a `SharedRun`
        it always counts as training.

        Args:
            gradients: False if `p.grad` will not be read, which saves "dear" an all-gather.
        """
        parts = self._parts
        if self.steps or gradients:  # before the first step nothing is pending
            parts.gradients.settle(parts.changes.unchanged_on_all_ranks)
        parts.gradients.attendance.announce("synchronize", (gradients,))
        parts.update.synchronize(gradients)
        if self._in_join:  # ranks without batches follow only the method's own collectives
            parts.strategy.rounds.finish()
        else:
            parts.strategy.model_average.synchronize()
        self.steps += parts.strategy.pop_steps()

    @contextmanager
    def averaged_model(self) -> Iterator[None]:
        """Return a context for evaluation, which changes no bit of the training that follows.

        All ranks must enter it. With local steps the model holds the mean of the replicas, within
        a round for one copy in host memory and one dense all-reduce, or with `LeanDiLoCo` the
        bytes of a round. Afterwards each replica and the global random generators are restored,
        and the round continues. A save inside stores the evaluated model; a save after the block
        ends the round, which can change the weights.
        If ranks can be at different steps (ASP, Backup, `join`), it calls `synchronize` instead.

        Example:
            ```python
            with optimizer.averaged_model():
                loss = evaluate(model)
            ```
        """
        if self._parts.strategy.rounds.uneven:
            self.synchronize(gradients=False)
        with self._parts.strategy.model_average.temporarily():
            yield

    @contextmanager
    def join(self, divide: str = "active") -> Iterator[None]:
        """Return a context in which the ranks may run different numbers of steps.

        All ranks must enter it. A rank that has finished takes part in the others' collectives:
        those of backward, GradScaler, clipping and SyncBatchNorm, but not the program's own. From
        then on each step broadcasts a few hundred bytes, and the gradients if they are complete.

        Args:
            divide: Average over the "active" ranks, or over the whole "world" with zero gradients
                from the ranks that have finished.
        """
        parts = self._refresh()
        actions = {  # what a rank without batches does when the others announce it
            "step": self.step,
            "zero_grad": self.zero_grad,
            "synchronize": parts.update.synchronize,
            "clip": parts.update.clip_grad_norm_,
            "unscale": lambda *args: parts.gradients.keeper.unscale(*args),
            "end round": self._end_round,
            "count": self._advance_steps,
        }
        was_in_join = self._in_join
        self._in_join = True
        try:
            with parts.joining.context(divide, actions):
                yield
            self._parameter_check.compare_after_join(parts, every=self.check_every)
        finally:
            self._in_join = was_in_join
            parts.strategy.exit_check.clear()  # the end of the block ends the round

    def _advance_steps(self, minimum: int) -> int:
        self.steps = max(minimum, self.steps + self._parts.strategy.pop_steps())
        return self.steps

    # -- changing the parameters, and closing ----------------------------------------------------

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add `param_group` as in torch, and broadcast its parameters from rank 0.

        All ranks must call it, outside `join`. It ends a round of local steps like `synchronize`
        and restarts autotuning. The other parameters keep their optimizer state, residuals and
        outer momentum. The groups are unchanged if it raises one of these errors.

        Raises:
            UsageError: On all ranks, if the group is invalid or belongs to another optimizer.
            Disagreement: On all ranks, if their groups differ.
        """
        self._check_not_in_join("add_param_group()")
        groups = self.inner.param_groups
        count = len(groups)
        try:
            replica = self._checked_replica(lambda: self.inner.add_param_group(param_group))
        except BaseException:
            del groups[count:]
            raise
        self._rebuild(replica)

    def close(self) -> None:
        """Finish pending updates, remove all hooks and release the channels.

        All ranks must call it; further calls do nothing. Afterwards the model and `inner` are
        plain torch objects that are equal on all ranks: sharded state is gathered, and local
        steps and their optimizer state are averaged. Residuals and outer momentum are dropped.
        `step` then raises UsageError; `state_dict` and the statistics remain available.

        `with optimizer:` closes at the end of the block. If the block raises, other ranks may not
        follow, so it only removes hooks and releases channels, and sharded state is lost.
        """
        if self._coordinator is not None:
            self._check_not_in_join("close()")
            try:
                with self.__checkpoint__().keeping_pieces():  # they are dropped
                    self._coordinator.finish(average=True)
            finally:
                self._release()

    def __enter__(self) -> DistributedOptimizer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        elif self._coordinator is not None:
            self._coordinator.strategy.exit_check.clear()
        self._release()

    @property
    def _parts(self) -> Coordinator:
        if self._coordinator is None:
            raise UsageError(
                "this DistributedOptimizer is closed, by close() or by a newer one on the same "
                "parameters: use that one, or wrap optimizer.inner again"
            )
        return self._coordinator

    def _broadcast_from_rank_0(self, tensors: dict[str, torch.Tensor]) -> None:
        replicas.broadcast_parameters(tensors, metered(self.comm, self._meter))

    def _build_parts(self, replica: ModelTensors) -> None:
        self._coordinator = Coordinator(
            replica,
            self.comm,
            self._options,
            sync=self.companions,
            on_lazy_init=self._refresh,
            meter=self._meter,
        )

    def _release(self) -> None:
        """Drop the Coordinator, and keep its statistics. Local."""
        parts = self._coordinator
        if parts is None:
            return
        self.steps += parts.strategy.pop_steps()
        self._waited_before = self.waited
        self._last_traffic = self.traffic
        self._last_layout = self.layout
        self._coordinator = None
        parts.end_first_step()
        parts.release()

    def _rebuild(self, replica: ModelTensors) -> None:
        """Replace the Coordinator by one for `replica`. Collective."""
        old = self._parts
        old.finish(average=False)
        self._release()
        self._broadcast_from_rank_0(replica.new_tensors(old.replica))
        self._build_parts(replica)
        self._parts.continue_from(old)

    def _refresh(self) -> Coordinator:
        """Rebuild if lazy modules were initialized or the wrapped optimizer has new parameters."""
        old = self._parts.replica
        now = ModelTensors(self.inner, old.model)
        added = now.ids - old.ids
        initialized = old.lazy - now.lazy
        if added or initialized:
            self._check_not_in_join("adding parameters or the first forward of a lazy module")
            self._rebuild(self._checked_replica())
        old.group_count = now.group_count
        return self._parts

    def _checked_replica(self, change: Callable[[], None] = lambda: None) -> ModelTensors:
        """Apply `change`; return the new tensors, or raise on all ranks if any finds a fault."""
        old = self._parts.replica
        rounds = self._parts.strategy.rounds
        if rounds.asynchronous:
            rounds.finish()  # a late asynchronous rank cannot end its step while we block
        own_problem = None
        try:
            change()
            replica = ModelTensors(self.inner, old.model)
            replica.check(self._options, self.comm.size)
            if names := list(self._find_conflicts(replica, has_hooks=self.gradients.attached)):
                raise UsageError(f"{names[0]!r} belongs to another DistributedOptimizer; close it")
        except Exception as error:
            own_problem = f"cannot add parameters on rank {self.comm.rank}: {error}"
        for problem in self.comm.all_gather_object(own_problem):
            if problem:
                raise UsageError(problem)
        # The schedulers of the older groups may be out of step.
        replica.compare_with_other_ranks(self._options, self.comm, first_group=old.group_count)
        return replica

    def _adopt_new_parameters(self, closure: Closure | None) -> Closure | None:
        """Rebuild for parameters that the parts lack, and return the closure to step with.

        Those of lazy modules come with the first forward, which may be that of `closure`. Others
        can be adopted only on a single rank, because backward has not averaged their gradients.
        """
        parts = self._parts
        if closure is not None:
            closure = as_called(closure)
        has_lazy_modules = bool(parts.replica.lazy)
        has_new_parameters = not parts.consistency.hyperparameters.follow_groups()
        if not (has_lazy_modules or has_new_parameters):
            return closure
        if has_new_parameters and self.comm.size > 1:
            raise UsageError(
                "parameters were added to the wrapped optimizer, so their gradients were not "
                "averaged: call add_param_group() on the DistributedOptimizer, on all ranks"
            )
        if closure is not None and has_lazy_modules:  # its forward rebuilds, before the update
            closure = _run_ahead(closure)
        self._refresh()
        return closure

    def _find_conflicts(
        self, replica: ModelTensors, has_hooks: bool
    ) -> dict[str, DistributedOptimizer]:
        """Return the open wrappers that rule out one for `replica`, by a parameter that they share.

        Two wrappers of a parameter conflict if both reduce it in backward, or if the other has
        sharded the state of our torch optimizer. `has_hooks` says whether we reduce in backward.
        """
        names = dict(zip(map(id, replica.params), replica.names, strict=True))
        conflicts = {}
        for other in [reference() for reference in _wrappers.valuerefs()]:
            if other is None or other is self:
                continue
            parts = other._coordinator
            if parts is None:
                continue
            shared = [names[param_id] for param_id in parts.replica.ids & names.keys()]
            both_reduce = has_hooks and parts.gradients.attached
            shards_our_state = other.inner is self.inner and other.sharded
            if shared and (both_reduce or shards_our_state):
                conflicts[min(shared)] = other
        return conflicts

    def _close_conflicting_wrappers(self, replica: ModelTensors) -> None:
        """Close the earlier wrappers that `_find_conflicts` names. Collective.

        `close` needs all ranks, but an abandoned wrapper may have been collected on some only.
        Then the rest release it without communicating. A wrapper of another communicator is
        released likewise, but refused if it has per-rank state.
        """
        comm = self.comm
        owners = self._find_conflicts(replica, has_hooks=comm.size > 1)
        has_synchronizer = self._options["synchronizer"] is not None
        if has_synchronizer and any(comm.all_gather_object(bool(owners))):
            self._build_parts(replica)  # only a built synchronizer shows whether it needs hooks
            owners = self._find_conflicts(replica, has_hooks=self.gradients.attached)
            self._release()
        own_names = [name for name, owner in owners.items() if owner.comm is comm]
        names_by_rank = comm.all_gather_object(own_names)
        for name, owner in sorted(owners.items()):
            has_per_rank_state = owner.sharded or owner._parts.strategy.rounds.local
            if all(name in names for names in names_by_rank):
                owner.close()
            elif owner.comm is comm or not has_per_rank_state:
                owner._release()
            else:
                raise UsageError(
                    f"parameter {name!r} belongs to a DistributedOptimizer with per-rank "
                    "state on another communicator: call its close() on all ranks first"
                )

    def _check_not_in_join(self, action: str) -> None:
        if self._in_join:
            raise UsageError(f"{action} needs all ranks: do it before or after optimizer.join()")

    # -- saving and loading ----------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state dict, without communicating.

        It is torch's. With a compressor or synchronizer, the key "mpitrain" adds this rank's
        residuals, the outer momentum and the position in the round. Warns if updates are in flight.

        Raises:
            UsageError: The state is sharded; use `full_state_dict`.
        """
        return self._pack_for_dcp(self._add_method_state(self._update.state_dict()))

    @handled.noting
    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that is equal on all ranks, which must all call it.

        Sharded state is gathered and per-rank state is averaged. It ends a round of local steps,
        so take the model's state dict afterwards. If the wrapped optimizer itself divides its
        state among the ranks, the result holds only this rank's part, as in torch.
        """
        if self._coordinator is None:
            return self.state_dict()
        self._coordinator.strategy.average()
        if self._coordinator.strategy.stateful:  # otherwise the result holds no buckets
            self._parts.pin_buckets()
        return self._add_method_state(self._coordinator.update.full_state_dict())

    def _check_replicated(self) -> None:
        """Report an optimizer of which one rank's state is not the whole. Collective."""
        if self.sharded or self._in_join or has_known_step(self.inner):
            return
        shapes_differ, values_differ = compare_state(self.inner, self.comm)
        text = f"{type(self.inner).__name__} has different state on each rank; {SAVE_PER_RANK}"
        if shapes_differ:
            raise UsageError(text)
        if values_differ:
            self._parts.strategy.checks.warn_once(text)

    def stateful(self) -> Stateful:
        """Return an object for another library's checkpoints, to save beside the model.

        A save ends a round of local steps, so call `synchronize` before anything copies the
        weights. It resumes exactly, and loads on any number of ranks. The state is stored as one
        value, which each rank copies to host memory.
        """

        def state_dict() -> dict[str, Any]:
            self.synchronize(gradients=False)
            self._parts.pin_buckets()
            state = self.full_state_dict()
            self._check_replicated()
            return {"state": (to_cpu(state), self.communication_plan())}

        def load_state_dict(saved: dict[str, Any]) -> None:
            state, plan = saved["state"]
            self.load_state_dict(state)
            self.resume_plan(plan)
            self._parts.strategy.state.expect_nothing()  # also if the saved run was dense

        def load_entry(directory: Any, key: str) -> None:
            from mpitrain.optim.method.dcp_reader import read_entry  # DCP is slow to import

            if "state" not in (saved := read_entry(directory, key, {})):
                raise UsageError(f"{str(directory)!r} has no optimizer under key={key!r}")
            (self.load_state_dict if "param_groups" in saved else load_state_dict)(saved)

        return Stateful(state_dict, load_state_dict, load_entry)

    def _pack_for_dcp(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Let DCP load into a new optimizer, whose "state" is empty; see `dcp_state`."""
        extra = state_dict.get("mpitrain")
        if not extra:
            return state_dict
        strategy = self._parts.strategy
        inner = state_dict.get("state", {})
        # A copy on the host would double the size of a file of torch.save.
        packed_inner = None if inner and strategy.communication.on_device else inner
        plan = extra.pop("plan")
        extra["method"] = strategy.state.pack(extra["method"], inner=packed_inner, plan=plan)
        if not inner:
            extra["new"] = {}  # DCP neither stores nor overwrites an empty dict
        return state_dict

    def __checkpoint__(self) -> Checkpointable:
        return _InCheckpoint(self)

    def _add_method_state(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        if state_dict.get("state") == {} and state_dict.get("param_groups"):
            first_group = state_dict["param_groups"][0]
            self._empty_state_dict = _EmptyStateDict(state_dict["state"], first_group["params"])
        if self._coordinator is None or not self._parts.strategy.stateful:
            return state_dict
        extra = {
            "plan": self.communication_plan(),
            "method": self._parts.strategy.state.state_dict(),
        }
        return {**state_dict, "mpitrain": extra}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what `state_dict`, `full_state_dict` or a torch optimizer returned, on all ranks.

        Without the key "mpitrain", compressor and synchronizer keep their state.
        """
        parts = self._refresh()
        strategy = parts.strategy
        plain = dict(state_dict)
        extra = plain.pop("mpitrain", None)
        method = extra and strategy.state.unpack(extra["method"])
        packed_inner = method.pop("inner", None) if method else None  # see `_pack_for_dcp`
        is_filled_by_dcp = extra and "new" in extra and not plain.get("state")
        if is_filled_by_dcp and packed_inner is not None:
            plain["state"] = packed_inner
        elif self._dcp_skipped_state(plain):
            refuse(
                "dropped_state",
                "the wrapped optimizer's state, such as moments, was saved, but is not loaded, "
                "because torch.distributed.checkpoint reads only the keys that a new optimizer "
                "has: load it with optimizer.stateful().load(checkpoint_id, key)",
            )
        if extra is None and strategy.needs_steps and _has_named_keys(plain):
            text = "get_state_dict() drops the state of compressor and synchronizer"
            refuse("dropped_state", f"{text}: {USE_STATEFUL}")
        parts.update.load_state_dict(plain)
        if extra is not None:
            self.resume_plan(extra.get("plan", method.get("plan")))
            strategy.state.load_state_dict(method)

    def _dcp_skipped_state(self, loaded: dict[str, Any]) -> bool:
        """Say whether DCP has loaded into a state dict of ours, and left its "state" empty.

        DCP replaces lists, but no empty dict. So "state" is still our object, and "params" is not.
        """
        empty = self._empty_state_dict
        if empty is None or empty.state or loaded.get("state") is not empty.state:
            return False
        groups = loaded["param_groups"]
        is_sgd = type(self.inner) is torch.optim.SGD
        if is_sgd and not any(group["momentum"] for group in groups):  # it has no state to lose
            return False
        return groups[0]["params"] is not empty.params

    def register_state(self, *objects: Any) -> None:
        """Register the schedulers and the GradScaler, in the same order on all ranks.

        A rank that has made fewer steps, in `join` or with ASP or Backup, copies their state from
        the rank that has made most. A program that passes them to `Checkpoints.load` and loops
        over `sampler.epochs` need not call it. An object catches up only if it is registered.

        Args:
            *objects: Anything with `state_dict` and `load_state_dict`; None is ignored.
        """
        self.companions.add(objects)
        self.companions.complete = True

    def communication_state(self) -> CommunicationState:
        """Return the plan and the state of compressor and synchronizer, for a checkpoint.

        It does not communicate. After `full_state_dict` it is equal on all ranks.
        """
        method = self._parts.strategy.state.collect()
        return {"plan": {**self.communication_plan(), "method": method}, "rows": {}}

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        """Load the same `communication_state` on all ranks; return what is dropped, in words."""
        return self._parts.strategy.state.load(state["plan"].get("method", {}))

    def communication_plan(self) -> dict[str, Any]:
        """Return the schedule and the bucket assignment as plain values, for `resume_plan`."""
        return self._parts.autotuner.plan(self.comm)

    def resume_plan(self, plan: dict[str, Any] | None) -> None:
        """Skip autotuning and use `plan`, if it was made for these ranks, options and parameters.

        Give all ranks the same plan before the first step; later it is ignored.
        """
        self._parts.autotuner.resume(plan, self.comm)

    # -- status ----------------------------------------------------------------------------------

    @property
    @never_compile
    def stop_requested(self) -> bool:
        """Whether to save and exit: `should_stop` without a collective call of its own.

        It turns True on all ranks at the same step after a signal, `mpitrain jobs stop`, or when
        the time limit is near; with local steps, at the end of a round. The first read installs
        the signal handlers, so read it on every rank. The program's own handlers of SIGINT and
        SIGTERM are still called, and those of SIGUSR1 and SIGUSR2 stay in place.
        """
        return Ending.is_stop_requested(self.comm)

    @property
    @never_compile
    def save_requested(self) -> bool:
        """Whether any rank was asked, during the last step, to save a checkpoint and continue."""
        announce_saves(self.comm.rank)
        return self._save_requests.in_last_step

    @property
    def sharded(self) -> bool:
        """Whether each rank holds only a shard of the optimizer state; see `full_state_dict`."""
        return self._coordinator is not None and self._coordinator.update.sharded

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step.

        If a DDP wrapper repeats the reduction, its all-reduce counts too, as uncompressed.
        """
        if (parts := self._coordinator) is None:
            return self._last_traffic
        own = parts.strategy.traffic
        if not parts.double_reduction.found:
            return own
        added = parts.strategy.dense_off_node
        return own._replace(
            sent=own.sent + own.dense,
            off_node=own.off_node + added,
            total_off_node=own.total_off_node + added,
        )

    @property
    def layout(self) -> dict[str, Any]:
        """The result of autotuning so far.

        "schedule" is the one in use, "buckets" their number and "nbytes" the size of all
        gradients. Once "settled" is true, "tried" lists on rank 0 the (schedule, buckets, seconds
        per step) of each candidate.
        """
        if (parts := self._coordinator) is None:
            return self._last_layout
        layout = parts.autotuner.described()
        layout["settled"] |= parts.strategy.rounds.local  # local steps reduce no gradients
        return {**layout, "schedule": "wait_free"} if parts.update.replaced else layout

    @property
    def waited(self) -> float:
        """The seconds that this rank has waited for gradients: communication not overlapped."""
        return self._waited_before + (self.gradients.lane.waited if self._coordinator else 0.0)

    @property
    def gradients(self) -> Gradients:
        """The gradient reducer. It is internal, and replaced when parameters are added."""
        return self._parts.gradients

    # -- shared with the wrapped optimizer -------------------------------------------------------

    param_groups: Any = property(lambda self: self.inner.param_groups)
    defaults: Any = property(lambda self: self.inner.defaults)
    state: Any = property(lambda self: self._update.state)
    state = state.setter(lambda self, state: setattr(self._update, "state", state))
    _update = property(lambda self: self._coordinator.update if self._coordinator else self.inner)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """GradScaler reads this before each step. With local steps, `grad_scaler` does its job."""
        self.companions.note_scaler()
        return self._coordinator is not None and self._coordinator.strategy.rounds.local

    def __getattr__(self, name: str) -> Any:
        """Forward to the wrapped optimizer, for example train() of a schedule-free one."""
        if name.startswith("_") or "inner" not in vars(self):  # torch probes private attributes
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.inner, name)

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise UsageError(
            "a DistributedOptimizer is neither copied nor pickled: save its state_dict(), or wrap "
            "a copy of the torch optimizer"
        )

    def __repr__(self) -> str:
        return f"DistributedOptimizer({self.inner!r})"


class _InCheckpoint(Checkpointable):
    def __init__(self, optimizer: DistributedOptimizer) -> None:
        self._optimizer = optimizer

    def checkpoint_traits(self) -> CheckpointTraits:
        return CheckpointTraits(
            communicates=True,
            ranks=self._optimizer.comm.size,
            asynchronous=self._optimizer.asynchronous,
            has_pieces=True,
        )

    def keeping_pieces(self) -> AbstractContextManager[None]:
        parts = self._optimizer._coordinator
        return parts.strategy.state.keeping_pieces() if parts else nullcontext()

    def finish_updates(self) -> None:
        self._optimizer.synchronize(gradients=False)

    def restore_pieces(self) -> None:
        if parts := self._optimizer._coordinator:
            parts.strategy.state.gather_after_checkpoint()

    def pin_buckets(self) -> None:
        self._optimizer._parts.pin_buckets()

    def communication_state(self) -> CommunicationState:
        return self._optimizer.communication_state()

    def follow_schedulers(self, objects: Sequence[object], is_complete: bool) -> None:
        self._optimizer.companions.add(objects)
        self._optimizer.companions.complete |= is_complete

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        self._optimizer.resume_plan(state["plan"])
        return self._optimizer.load_communication_state(state)


def _run_ahead(closure: Closure) -> Closure:
    """Call `closure`, and return one whose first call only returns that result."""
    with torch.enable_grad():
        losses = [closure()]
    return lambda: losses.pop() if losses else closure()


def _has_named_keys(state_dict: dict[str, Any]) -> bool:
    """Say whether DCP's `get_state_dict` made it: an optimizer's own keys are numbers."""
    keys = (key for group in state_dict.get("param_groups", ()) for key in group["params"])
    return isinstance(next(keys, 0), str)
