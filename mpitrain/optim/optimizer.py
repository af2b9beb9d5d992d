"""A torch optimizer that steps with the gradients averaged over all ranks.

Start with `DistributedOptimizer.__init__` and `DistributedOptimizer.step`. The work of backward is
done by hooks, which fill buckets and all-reduce them, so that `p.grad` is the average at its end.

A `Coordinator` holds the hooks and all other parts that depend on the parameter list, among them
the `Method`. It is rebuilt when that list changes. The wrapper keeps its identity, so that
schedulers stay valid, and its `OptimizerHistory` outlasts a rebuild.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, NoReturn, TypedDict, Unpack

import torch

from mpitrain import trace
from mpitrain.comm import comparison, replicas
from mpitrain.comm.metered import metered
from mpitrain.comm.world import current
from mpitrain.errors import UsageError
from mpitrain.gradients.exchange import Gradients
from mpitrain.optim.conflicts import close_conflicts, find_conflicts
from mpitrain.optim.coordinator import Closure, Coordinator
from mpitrain.optim.history import OptimizerHistory
from mpitrain.optim.method.dcp_state import USE_STATEFUL, Stateful
from mpitrain.optim.model_tensors import ModelTensors
from mpitrain.optim.options import check_momentum, check_options
from mpitrain.runtime import handled
from mpitrain.runtime.preemption.ending import Ending, announce_saves
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.inner.optimizer_state import compare_state
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument
from mpitrain.utils.checkpointable import Checkpointable, CommunicationState
from mpitrain.utils.dynamo import as_called, pauses_compiler
from mpitrain.utils.optimizer_list import SAVE_PER_RANK, has_known_step
from mpitrain.utils.protocols import Comm
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import never_compile, to_cpu
from mpitrain.utils.traffic import Traffic

CLOSED = (
    "this DistributedOptimizer is closed, by close() or by a newer one on the same "
    "parameters: use that one, or wrap optimizer.inner again"
)


class _NoKeywords(TypedDict):
    """Lets type checkers reject what `**unknown` takes only to suggest the nearest name."""


class _ParameterCheck:
    """Compares all parameters bitwise between the ranks, for the option `check_every`."""

    def __init__(self, comm: Comm) -> None:
        self._comm = comm
        self._unchecked_steps = 0

    def compare_if_due(self, coordinator: Coordinator, every: int) -> None:
        """Call it after each step. Within a round of local steps, it waits for the round's end."""
        if coordinator.method.rounds.uneven:
            return  # the other ranks do not make this step, so their count would differ
        self._unchecked_steps += 1
        if 0 < every <= self._unchecked_steps and coordinator.method.rounds.in_sync:
            self._compare(coordinator)

    def compare_after_join(self, coordinator: Coordinator, every: int) -> None:
        """Make up for the comparisons that local steps have left out within `join`."""
        rounds = coordinator.method.rounds
        if every and rounds.local and rounds.in_sync and not rounds.uneven:
            self._compare(coordinator)

    def _compare(self, coordinator: Coordinator) -> None:
        self._unchecked_steps = 0
        gradients = coordinator.gradients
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
            Replicas that overlap their exchange with training are not equal then, nor compared.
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
        self.inner = optimizer
        self.comm = comm or current()
        self.check_every: int = options["check_every"]
        super().__setstate__({})  # initializes torch's hooks, but no state or groups
        self._options = options
        self._coordinator: Coordinator | None = None  # None while this wrapper is closed
        self._history = OptimizerHistory(optimizer, self.comm, scaler)
        self._parameter_check = _ParameterCheck(self.comm)
        self._empty_state_dict: _EmptyStateDict | None = None  # see `_dcp_skipped_state`

        replica = ModelTensors(optimizer, model)
        replica.check(options, self.comm.size)
        check_momentum(options, optimizer, self.comm)
        polling.possible = True  # the program may read `stop_requested`, even if rarely

        # From here on the ranks communicate.
        replica.compare_with_other_ranks(options, self.comm)
        self._close_conflicting_wrappers(replica)
        self._broadcast_from_rank_0(replica.new_tensors())
        self._build_coordinator(replica)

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
        coordinator = self.coordinator
        method = coordinator.method
        with trace.span("optimizer"):
            closure = coordinator.begin_step(closure)
            result = method.update(coordinator.update.step, closure, wrapper=self)
            round_ended = method.commit_and_synchronize()  # without a synchronizer, in each step
            if round_ended:
                coordinator.end_round()
            else:
                self._history.save_requests.continue_round()
            coordinator.mark_gradients_used()
        coordinator.count_step()
        self._parameter_check.compare_if_due(coordinator, every=self.check_every)
        method.faults.raise_noted()
        return result

    @never_compile
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients as in torch: to None, or to zeros if `set_to_none` is False.

        It communicates only to complete a backward that raised, or to take in a parameter group
        that was added to the wrapped optimizer directly.
        """
        coordinator = self._coordinator
        if coordinator is None:
            return self.inner.zero_grad(set_to_none=set_to_none)
        if len(self.inner.param_groups) != coordinator.replica.group_count:
            coordinator = self._refresh()
        coordinator.discard_gradients()
        self.inner.zero_grad(set_to_none=set_to_none)
        coordinator.changes.note()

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
        return self.coordinator.update.clip_grad_norm_(max_norm, norm_type)

    @never_compile
    def synchronize(self, gradients: bool = True) -> None:
        """Wait until all gradients are averaged and all parameters are updated.

        All ranks must call it. With local steps it ends the round; see also `averaged_model`.
        If nothing is pending, it costs one all-reduce of 64 bytes; with local steps, one pass over
        the parameters to compare their digests.

        Args:
            gradients: False if `p.grad` will not be read, which saves "dear" an all-gather.
        """
        self.coordinator.method.synchronize(gradients)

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
        with self.coordinator.method.averaged_model():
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
        coordinator = self._refresh()
        actions = {  # what a rank without batches does when the others announce it
            "step": self.step,
            "zero_grad": self.zero_grad,
            "synchronize": coordinator.update.synchronize,
            "clip": coordinator.update.clip_grad_norm_,
            "unscale": lambda *args: coordinator.gradients.keeper.unscale(*args),
            "end round": coordinator.end_round,
            "count": coordinator.catch_up,
        }
        with coordinator.method.joining():
            with coordinator.joining.context(divide, actions):
                yield
            self._parameter_check.compare_after_join(coordinator, every=self.check_every)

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
        self.coordinator.method.check_not_in_join("add_param_group()")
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
            self._coordinator.method.close()

    def __enter__(self) -> DistributedOptimizer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        elif self._coordinator is not None:
            self._coordinator.method.exit_check.clear()
            self._coordinator.method.release()

    @property
    def coordinator(self) -> Coordinator:
        """The present parts. They are internal, and replaced when parameters are added."""
        if self._coordinator is None:
            raise UsageError(CLOSED)
        return self._coordinator

    def _broadcast_from_rank_0(self, tensors: dict[str, torch.Tensor]) -> None:
        replicas.broadcast_parameters(tensors, metered(self.comm, self._history.meter))

    def _build_coordinator(self, replica: ModelTensors) -> Coordinator:
        self._coordinator = Coordinator(
            replica,
            self.comm,
            self._options,
            self._history,
            on_lazy_init=self._refresh,
            on_release=self._drop_coordinator,
        )
        return self._coordinator

    def _drop_coordinator(self) -> None:
        self._coordinator = None

    def _rebuild(self, replica: ModelTensors) -> None:
        """Replace the Coordinator by one for `replica`. Collective."""
        old = self.coordinator
        with old.closing():
            old.method.drain()
        old.method.release()
        self._broadcast_from_rank_0(replica.new_tensors(old.replica))
        self._build_coordinator(replica).continue_from(old)

    def _refresh(self) -> Coordinator:
        """Rebuild if lazy modules were initialized or the wrapped optimizer has new parameters."""
        old = self.coordinator.replica
        now = ModelTensors(self.inner, old.model)
        added = now.ids - old.ids
        initialized = old.lazy - now.lazy
        if added or initialized:
            action = "adding parameters or the first forward of a lazy module"
            self.coordinator.method.check_not_in_join(action)
            self._rebuild(self._checked_replica())
        old.group_count = now.group_count
        return self.coordinator

    def _checked_replica(self, change: Callable[[], None] = lambda: None) -> ModelTensors:
        """Apply `change`; return the new tensors, or raise on all ranks if any finds a fault."""
        old = self.coordinator.replica
        rounds = self.coordinator.method.rounds
        if rounds.asynchronous:
            rounds.finish()  # a late asynchronous rank cannot end its step while we block
        own_problem = None
        try:
            change()
            replica = ModelTensors(self.inner, old.model)
            replica.check(self._options, self.comm.size)
            if names := list(find_conflicts(replica, self.gradients.attached, self.coordinator)):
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
        coordinator = self.coordinator
        if closure is not None:
            closure = as_called(closure)
        has_lazy_modules = bool(coordinator.replica.lazy)
        has_new_parameters = not coordinator.consistency.hyperparameters.follow_groups()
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

    def _close_conflicting_wrappers(self, replica: ModelTensors) -> None:
        """Close the earlier wrappers that rule out this one. Collective."""
        conflicts = find_conflicts(replica, has_hooks=self.comm.size > 1)
        has_synchronizer = self._options["synchronizer"] is not None
        if has_synchronizer and any(self.comm.all_gather_object(bool(conflicts))):
            trial = self._build_coordinator(replica)  # only that shows whether it needs hooks
            conflicts = find_conflicts(replica, trial.gradients.attached, own=trial)
            trial.method.release()
        close_conflicts(conflicts, self.comm)

    # -- saving and loading ----------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state dict, without communicating.

        It is torch's. With a compressor or synchronizer, the key "mpitrain" adds this rank's
        residuals, the outer momentum and the position in the round. Warns if updates are in flight.

        Raises:
            UsageError: The state is sharded; use `full_state_dict`.
        """
        state_dict = self._note_if_empty(self._update.state_dict())
        if self._coordinator is None or self._coordinator.method.is_plain:
            return state_dict
        return {**state_dict, "mpitrain": self._method_entry(state_dict.get("state", {}))}

    def _method_entry(self, inner: dict[Any, Any]) -> dict[str, Any]:
        """Return the key "mpitrain", through which DCP also loads `inner` into a new optimizer.

        A new optimizer's "state" is empty, so DCP would read none of it; see `dcp_state`.
        """
        method = self.coordinator.method
        # A copy on the host would double the size of a file of torch.save.
        packed_inner = None if inner and method.communication.on_device else inner
        entry = {"method": method.state_dict(inner=packed_inner, plan=self.communication_plan())}
        if not inner:
            entry["new"] = {}  # DCP neither stores nor overwrites an empty dict
        return entry

    @handled.noting
    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that is equal on all ranks, which must all call it.

        Sharded state is gathered and per-rank state is averaged. It ends a round of local steps,
        so take the model's state dict afterwards. If the wrapped optimizer itself divides its
        state among the ranks, the result holds only this rank's part, as in torch.
        """
        if self._coordinator is None:
            return self.state_dict()
        method = self._coordinator.method
        method.note_program_saves()
        method_state = method.full_state_dict()
        state_dict = self._note_if_empty(self._coordinator.update.full_state_dict())
        if method.is_plain:
            return state_dict
        entry = {"plan": self.communication_plan(), "method": method_state}
        return {**state_dict, "mpitrain": entry}

    def _check_replicated(self) -> None:
        """Report an optimizer of which one rank's state is not the whole. Collective."""
        if self.sharded or self.coordinator.method.in_join or has_known_step(self.inner):
            return
        shapes_differ, values_differ = compare_state(self.inner, self.comm)
        text = f"{type(self.inner).__name__} has different state on each rank; {SAVE_PER_RANK}"
        if shapes_differ:
            raise UsageError(text)
        if values_differ:
            self.coordinator.method.checks.warn_once(text)

    def stateful(self) -> Stateful:
        """Return an object for another library's checkpoints, to save beside the model.

        It resumes exactly, and loads on any number of ranks. The state is stored as one value,
        which each rank copies to host memory. A save ends a round of local steps. If the program
        has only copies of the weights from before that, the next step raises UsageError.
        """

        def state_dict() -> dict[str, Any]:
            self.coordinator.method.note_program_saves()
            self.synchronize(gradients=False)
            self.coordinator.pin_buckets()
            state = self.full_state_dict()
            self._check_replicated()
            return {"state": (to_cpu(state), self.communication_plan())}

        def load_state_dict(saved: dict[str, Any]) -> None:
            state, plan = saved["state"]
            self.load_state_dict(state)
            self.resume_plan(plan)
            self.coordinator.method.state.expect_nothing()  # also if the saved run was dense

        def load_entry(directory: Any, key: str) -> None:
            from mpitrain.optim.method.dcp_reader import read_entry  # DCP is slow to import

            if "state" not in (saved := read_entry(directory, key, {})):
                raise UsageError(f"{str(directory)!r} has no optimizer under key={key!r}")
            (self.load_state_dict if "param_groups" in saved else load_state_dict)(saved)

        return Stateful(state_dict, load_state_dict, load_entry)

    def __checkpoint__(self) -> Checkpointable:
        return _ClosedInCheckpoint() if self._coordinator is None else self._coordinator.method

    def _note_if_empty(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        if state_dict.get("state") == {} and state_dict.get("param_groups"):
            first_group = state_dict["param_groups"][0]
            self._empty_state_dict = _EmptyStateDict(state_dict["state"], first_group["params"])
        return state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what `state_dict`, `full_state_dict` or a torch optimizer returned, on all ranks.

        Without the key "mpitrain", compressor and synchronizer keep their state.
        """
        coordinator = self._refresh()
        method = coordinator.method
        plain = dict(state_dict)
        extra = plain.pop("mpitrain", None)
        saved = extra and method.state.unpack(extra["method"])
        packed_inner = saved.pop("inner", None) if saved else None  # see `_method_entry`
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
        if extra is None and method.needs_steps and _has_named_keys(plain):
            text = "get_state_dict() drops the state of compressor and synchronizer"
            refuse("dropped_state", f"{text}: {USE_STATEFUL}")
        coordinator.update.load_state_dict(plain)
        if extra is not None:
            self.resume_plan(extra.get("plan", saved.get("plan")))
            method.load_state_dict(saved)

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
        self._history.scheduler_sync.add(objects)
        self._history.scheduler_sync.complete = True

    def communication_state(self) -> CommunicationState:
        """Return the plan and the state of compressor and synchronizer, for a checkpoint.

        It does not communicate. After `full_state_dict` it is equal on all ranks.
        """
        return self.coordinator.method.communication_state()

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        """Load the same `communication_state` on all ranks; return what is dropped, in words."""
        return self.coordinator.method.load_communication_state(state)

    def communication_plan(self) -> dict[str, Any]:
        """Return the schedule and the bucket assignment as plain values, for `resume_plan`."""
        return self.coordinator.bucket_plan()

    def resume_plan(self, plan: dict[str, Any] | None) -> None:
        """Skip autotuning and use `plan`, if it was made for these ranks, options and parameters.

        Give all ranks the same plan before the first step; later it is ignored.
        """
        self.coordinator.resume_plan(plan)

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
        return self._history.save_requests.in_last_step

    @property
    def steps(self) -> int:
        return self._history.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self._history.steps = steps

    @property
    def sharded(self) -> bool:
        """Whether each rank holds only a shard of the optimizer state; see `full_state_dict`."""
        return self._coordinator is not None and self._coordinator.update.sharded

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step.

        If a DDP wrapper repeats the reduction, its all-reduce counts too, as uncompressed.
        """
        if self._coordinator is None:
            return self._history.traffic
        return self._coordinator.method.traffic

    @property
    def layout(self) -> dict[str, Any]:
        """The result of autotuning so far.

        "schedule" is the one in use, "buckets" their number and "nbytes" the size of all
        gradients. Once "settled" is true, "tried" lists on rank 0 the (schedule, buckets, seconds
        per step) of each candidate.
        """
        return self._history.layout if self._coordinator is None else self._coordinator.layout

    @property
    def waited(self) -> float:
        """The seconds that this rank has waited for gradients: communication not overlapped."""
        return self._history.waited if self._coordinator is None else self._coordinator.waited

    @property
    def gradients(self) -> Gradients:
        """The gradient reducer. It is internal, and replaced when parameters are added."""
        return self.coordinator.gradients

    # -- shared with the wrapped optimizer -------------------------------------------------------

    param_groups: Any = property(lambda self: self.inner.param_groups)
    defaults: Any = property(lambda self: self.inner.defaults)
    state: Any = property(lambda self: self._update.state)
    state = state.setter(lambda self, state: setattr(self._update, "state", state))
    _update = property(lambda self: self._coordinator.update if self._coordinator else self.inner)

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """GradScaler reads this before each step. With local steps, `grad_scaler` does its job."""
        self._history.scheduler_sync.note_scaler()
        return self._coordinator is not None and self._coordinator.method.rounds.local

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


class _ClosedInCheckpoint(Checkpointable):
    """A closed optimizer has dropped its method's state, so a checkpoint must not take it."""

    def finish_updates(self) -> None:
        raise UsageError(CLOSED)


def _run_ahead(closure: Closure) -> Closure:
    """Call `closure`, and return one whose first call only returns that result."""
    with torch.enable_grad():
        losses = [closure()]
    return lambda: losses.pop() if losses else closure()


def _has_named_keys(state_dict: dict[str, Any]) -> bool:
    """Say whether DCP's `get_state_dict` made it: an optimizer's own keys are numbers."""
    keys = (key for group in state_dict.get("param_groups", ()) for key in group["params"])
    return isinstance(next(keys, 0), str)
