"""A torch optimizer that steps with the gradients averaged over all ranks.

    loss.backward()    hooks fill buckets, full buckets are all-reduced, p.grad is the average
    optimizer.step()   1. the wrapped optimizer updates the parameters           (updates/)
                       2. the synchronizer communicates if a round ends          (strategy)
                       3. ranks exchange checksums and stop or save requests     (consistency)

A `Coordinator` holds all of these parts. It is rebuilt when the parameter list changes, while this
wrapper keeps its identity, so that schedulers stay valid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NoReturn, TypedDict
from weakref import WeakValueDictionary

import torch
from typing_extensions import Unpack

from mpitrain import trace
from mpitrain.comm import replicas
from mpitrain.comm.metered import metered
from mpitrain.comm.world import current
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import ResultWarning, UsageError
from mpitrain.gradients.exchange import Gradients
from mpitrain.optim.coordinator import Coordinator, ModelTensors
from mpitrain.optim.method.dcp_state import USE_STATEFUL, Stateful
from mpitrain.optim.options import check_options, warn_about_combination
from mpitrain.runtime import steps
from mpitrain.runtime.preemption import stop_flag
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.inner.optimizer_state import compare_state
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument, traits_of
from mpitrain.utils.dynamo import as_called, pauses_compiler
from mpitrain.utils.optimizer_list import SAVE_PER_RANK, has_known_step
from mpitrain.utils.protocols import Comm
from mpitrain.utils.torch_compat import never_compile, to_cpu
from mpitrain.utils.user_code import warn

_wrappers: WeakValueDictionary[int, DistributedOptimizer] = WeakValueDictionary()  # by id


class _NoKeywords(TypedDict):
    """Lets type checkers reject what `**unknown` takes only to suggest the nearest name."""


class DistributedOptimizer(torch.optim.Optimizer):
    """Wrap a torch optimizer so that every rank steps with the average gradient.

    All ranks must call it. It checks that their models and options are equal, and broadcasts
    parameters and buffers from rank 0. If the loss is a mean over the batch, n ranks with batch
    size b compute what one process computes with batch size n * b. During backward, `p.grad` is
    None while its bucket is in flight; afterwards it is the average, or None if no rank used `p`.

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
        options: dict[str, Any] = {"schedule": schedule, "algorithm": algorithm}
        options.update(bucket_bytes=bucket_bytes, compressor=compressor, synchronizer=synchronizer)
        options.update(shard_state=shard_state, check_every=check_every, buffers=buffers)
        self._options = check_options(unknown, optimizer, model, DistributedOptimizer, **options)
        self.inner = optimizer
        self.comm = comm or current()
        self.check_every = check_every
        super().__setstate__({})  # initializes torch's hooks, but no state or groups
        self.asynchronous = traits_of(self._options["synchronizer"]).own_pace
        self.companions = SchedulerSync(optimizer, scaler)
        self.steps = self._unchecked_steps = 0
        self._saves = (self.comm.control.saves,) * 2  # requests up to each of the last two steps
        self._in_join, self._waited_before = False, 0.0
        self._coordinator: Coordinator | None = None
        self._meter = Meter(self.comm.size, self.comm.nodes, self.comm.rank)
        self._empty_state: tuple[Any, Any] = None, None  # see `_lost_moments`
        replica = ModelTensors(optimizer, model)
        replica.check(self._options, self.comm.size)
        warn_about_combination(self._options, optimizer, self.comm)
        polling.possible = True
        replica.compare(self._options, self.comm)
        self._close_conflicting(replica)
        self._build(replica)
        _wrappers[id(self)] = self

    # -- a training step -------------------------------------------------------------------------

    @pauses_compiler
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters, and return what the wrapped optimizer's `step` returns.

        All ranks must call it, also one whose backward reached no parameter.

        Args:
            closure: As in torch. Its loss is averaged, so that all ranks decide alike.

        Raises:
            Disagreement: The ranks called different collectives or used other hyperparameters.
            UsageError: The optimizer is closed.
        """
        parts = self._parts
        if closure is not None:
            closure = as_called(closure)
        if parts.replica.lazy or not parts.consistency.hyperparameters.follow_groups():
            closure = self._prepare_new_parameters(closure)
            parts = self._parts
        gradients, strategy = parts.gradients, parts.strategy
        with trace.span("optimizer"):
            if gradients.attendance.joining:
                gradients.settle()
                parts.joining.begin_step()
            closure = strategy.before_step(closure, lambda: gradients.settled)
            result = strategy.update(parts.update.step, closure, vars(self))
            if strategy.step():
                self._end_round()
            else:
                self._saves = self._saves[1], self._saves[1]
            parts.same_batches.step()
            gradients.changed()
            parts.changes.note()
        if strategy.needs_scale and parts.consistency.hyperparameters.scale is not None:
            self.companions.require_scaler()
        self.steps += strategy.pop_steps(default=1)
        self.comm.note_step(self.steps)
        steps.made += 1
        parts.end_first_step()
        trace.step(self.steps)
        self._unchecked_steps += 1
        if 0 < self.check_every <= self._unchecked_steps and strategy.rounds.level:
            self._unchecked_steps = 0
            replicas.compare(replicas.bits(gradients.names, gradients.params), self.comm)
        return result

    def _end_round(self) -> None:
        """Complete the control all-reduce: checksums, stop and save requests, autotuning."""
        parts, control = self._parts, self.comm.control
        strategy = parts.strategy
        if strategy.buffers.enabled:
            strategy.buffers.update()
        checksum = parts.consistency.checksum(self.steps, strategy.rounds)
        control.finish(parts.gradients.lane.lane, checksum)
        self._saves = self._saves[1], control.saves
        if not (parts.autotuner.over or strategy.rounds.local):
            parts.autotuner.step()

    @never_compile
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients as in torch: to None, or to zeros if `set_to_none` is False.

        It communicates only to complete a backward that raised on all ranks, or to take in a
        parameter group that was added to the wrapped optimizer directly.
        """
        parts = self._coordinator
        if parts is None:
            return self.inner.zero_grad(set_to_none=set_to_none)
        if len(self.inner.param_groups) != parts.replica.group_count:
            parts = self._refresh()
        parts.gradients.end()
        parts.gradients.changed()
        parts.joining.cleared = True
        parts.strategy.zero_grad()
        self.inner.zero_grad(set_to_none=set_to_none)
        parts.changes.note()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context for gradient accumulation, in which backward does not communicate.

        Run the last backward of a step outside it; otherwise `step` reduces, without overlap.
        """
        syncing, self.gradients.syncing = self.gradients.syncing, False
        try:
            yield
        finally:
            if self._coordinator is not None:  # the body may have replaced or closed it
                self.gradients.syncing = syncing
                self.gradients.changed()

    @never_compile
    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clip the averaged gradients to `max_norm`, and return their previous `norm_type` norm.

        All ranks must call it, and all get the same norm. It also works with "dear".
        """
        return self._parts.update.clip_grad_norm_(max_norm, norm_type)

    @never_compile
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
        actions = {
            "step": self.step,
            "zero_grad": self.zero_grad,
            "synchronize": parts.update.synchronize,
            "clip": parts.update.clip_grad_norm_,
            "unscale": lambda *args: parts.gradients.keeper.unscale(*args),
            "end round": self._end_round,
            "count": self._advance_steps,
        }
        outer, self._in_join = self._in_join, True
        try:
            with parts.joining.context(divide, actions):
                yield
        finally:
            self._in_join = outer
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
        groups, count = self.inner.param_groups, len(self.inner.param_groups)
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
                with self._keeping_pieces():  # they are dropped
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

    def _build(self, replica: ModelTensors, old: ModelTensors | None = None) -> None:
        replicas.broadcast_parameters(replica.new_tensors(old), metered(self.comm, self._meter))
        self._coordinator = Coordinator(
            replica, self.comm, self._options, self.companions, self._refresh, self._meter
        )

    def _release(self) -> None:
        if (parts := self._coordinator) is not None:
            self.steps += parts.strategy.pop_steps()
            self._waited_before = self.waited
            self._last_traffic, self._last_layout = self.traffic, self.layout
            self._coordinator = None
            parts.end_first_step()
            parts.release()

    def _rebuild(self, replica: ModelTensors) -> None:
        old = self._parts
        old.finish(average=False)
        self._release()
        self._build(replica, old.replica)
        self._parts.strategy.continue_from(old.strategy)
        self._parts.double_reduction.found = old.double_reduction.found
        self.gradients.syncing = old.gradients.syncing

    def _refresh(self) -> Coordinator:
        """Rebuild if lazy modules were initialized or the wrapped optimizer has new parameters."""
        old = self._parts.replica
        now = ModelTensors(self.inner, old.model)
        if now.ids - old.ids or old.lazy - now.lazy:
            self._check_not_in_join("adding parameters or the first forward of a lazy module")
            self._rebuild(self._checked_replica())
        old.group_count = now.group_count
        return self._parts

    def _checked_replica(self, change: Callable[[], None] = lambda: None) -> ModelTensors:
        """Apply `change`; return the new tensors, or raise on all ranks if any finds a fault."""
        old, problem = self._parts.replica, None
        if (rounds := self._parts.strategy.rounds).clerk:
            rounds.finish()  # a late asynchronous rank cannot end its step while we block
        try:
            change()
            replica = ModelTensors(self.inner, old.model)
            replica.check(self._options, self.comm.size)
            if names := list(self._conflicts(replica, self.gradients.attached)):
                raise UsageError(f"{names[0]!r} belongs to another DistributedOptimizer; close it")
        except Exception as error:
            problem = f"cannot add parameters on rank {self.comm.rank}: {error}"
        if problem := next(filter(None, self.comm.all_gather_object(problem)), None):
            raise UsageError(problem)
        replica.compare(self._options, self.comm, old.group_count)  # schedulers may be out of step
        return replica

    def _prepare_new_parameters(self, closure: Callable[[], Any] | None) -> Any:
        """Take in new parameters at the start of `step`; return the closure to step with."""
        if self.comm.size > 1 and not self._parts.consistency.hyperparameters.follow_groups():
            raise UsageError(
                "parameters were added to the wrapped optimizer, so their gradients were not "
                "averaged: call add_param_group() on the DistributedOptimizer, on all ranks"
            )
        with torch.enable_grad():  # its forward may rebuild, which must precede the update
            losses = [closure()] if closure and self._parts.replica.lazy else []
        self._refresh()
        return closure and (lambda: losses.pop() if losses else closure())

    def _conflicts(self, replica: ModelTensors, hooked: bool) -> dict[str, DistributedOptimizer]:
        """Return, by a shared parameter, the wrappers that rule out one with or without hooks."""
        found, names = {}, dict(zip(map(id, replica.params), replica.names, strict=True))
        for other in [reference() for reference in _wrappers.valuerefs()]:
            if other is not None and other is not self and (parts := other._coordinator):
                shards = other.inner is self.inner and other.sharded
                shared = [names[param_id] for param_id in parts.replica.ids & names.keys()]
                if shared and (shards or hooked and parts.gradients.attached):
                    found[min(shared)] = other
        return found

    def _close_conflicting(self, replica: ModelTensors) -> None:
        owners, gather = self._conflicts(replica, self.comm.size > 1), self.comm.all_gather_object
        if self._options["synchronizer"] is not None and any(gather(bool(owners))):
            self._build(replica, replica)  # only a built synchronizer shows whether it needs hooks
            owners = self._conflicts(replica, self.gradients.attached)
            self._release()
        # An abandoned optimizer may have been collected on some ranks only.
        alive = gather([name for name in owners if owners[name].comm is self.comm])
        for name, owner in sorted(owners.items()):
            per_rank = owner.sharded or owner._parts.strategy.rounds.local
            if all(name in names for names in alive):
                owner.close()
            elif owner.comm is self.comm or not per_rank:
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
        return self._packed(self._with_strategy(self._update.state_dict()))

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
            self._pin_buckets()
        return self._with_strategy(self._coordinator.update.full_state_dict())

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
            self._pin_buckets()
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

    def _packed(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Let DCP load into a new optimizer, whose "state" is empty; see `dcp_state`."""
        if extra := state_dict.get("mpitrain"):
            inner, strategy = state_dict.get("state", {}), self._parts.strategy
            # A copy on the host would double the size of a file of torch.save.
            more = {
                "inner": None if inner and strategy.on_device else inner,
                "plan": extra.pop("plan"),
            }
            extra["method"] = strategy.state.pack(extra["method"], **more)
            if not inner:
                extra["new"] = {}  # DCP neither stores nor overwrites an empty dict
        return state_dict

    def _keeping_pieces(self) -> AbstractContextManager[None]:
        """`Checkpoints` saves and loads within it; see `utils.pieces`."""
        parts = self._coordinator
        return parts.strategy.state.keeping_pieces() if parts else nullcontext()

    def _gather_pieces(self) -> None:
        if self._coordinator is not None:
            self._coordinator.strategy.state.gather_after_checkpoint()

    def _pin_buckets(self) -> None:
        """`Checkpoints` calls it before it stores the buckets. Collective."""
        self._parts.pin_buckets()

    def _with_strategy(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        if state_dict.get("state") == {} and state_dict.get("param_groups"):
            self._empty_state = state_dict["state"], state_dict["param_groups"][0]["params"]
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
        parts, plain = self._refresh(), dict(state_dict)
        extra = plain.pop("mpitrain", None)
        method = extra and parts.strategy.state.unpack(extra["method"], warns=self.comm.rank == 0)
        inner = method.pop("inner", None) if method else None
        if extra and "new" in extra and not plain.get("state") and inner is not None:
            plain["state"] = inner
        elif self._lost_moments(plain):
            parts.strategy.checks.warn_once(
                "the wrapped optimizer's state, such as moments, was saved, but is not loaded, "
                "because torch.distributed.checkpoint reads only the keys that a new optimizer "
                "has: load it with optimizer.stateful().load(checkpoint_id, key)"
            )
        parts.update.load_state_dict(plain)
        keys = (key for group in plain.get("param_groups", ()) for key in group["params"])
        has_named_keys = isinstance(next(keys, 0), str)  # torch's own are numbers
        if extra is not None:
            self.resume_plan(extra.get("plan", method.get("plan")))
            parts.strategy.state.load_state_dict(method)
        elif parts.strategy.needs_steps and has_named_keys:
            warn(
                f"get_state_dict() drops the state of compressor and synchronizer: {USE_STATEFUL}",
                ResultWarning,
            )

    def _lost_moments(self, loaded: dict[str, Any]) -> bool:
        """Say whether DCP has filled our own state dict: it replaces lists, but no empty dict."""
        state, params = self._empty_state
        if state is None or state or loaded.get("state") is not state:
            return False
        groups = loaded["param_groups"]
        stateless = type(self.inner) is torch.optim.SGD and not any(x["momentum"] for x in groups)
        return groups[0]["params"] is not params and not stateless

    def register_state(self, *objects: Any) -> None:
        """Register the schedulers and the GradScaler, in the same order on all ranks.

        A rank that has made fewer steps, in `join` or with ASP or Backup, copies their state from
        the rank that has made most. A program that passes them to `Checkpoints.load` and loops
        over `sampler.epochs` need not call it. A step counter or a scheduler that is not derived
        from torch's catches up only if it is registered.

        Args:
            *objects: Anything with `state_dict` and `load_state_dict`; None is ignored.
        """
        self.companions.add(objects)
        self.companions.complete = True

    def communication_state(self) -> dict[str, Any]:
        """Return the plan and the state of compressor and synchronizer, for a checkpoint.

        It does not communicate. After `full_state_dict` it is equal on all ranks.
        """
        method = self._parts.strategy.state.collect()
        return {"plan": {**self.communication_plan(), "method": method}, "rows": {}}

    def load_communication_state(self, state: dict[str, Any]) -> list[str]:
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
        return stop_flag.read(self.comm)

    @property
    def save_requested(self) -> bool:
        """Whether any rank was asked, during the last step, to save a checkpoint and continue."""
        return self._saves[1] > self._saves[0]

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
        off_node = {"off_node": own.off_node + added, "total_off_node": own.total_off_node + added}
        return own._replace(sent=own.sent + own.dense, **off_node)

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
