"""The compressor and the synchronizer of one model, whichever way the program has added them.

`DistributedOptimizer`, `DDPState` and `FSDPState` pass their public calls on to a `Method`, and
`method_of` finds it for other code. What differs between them is declared in `entry_point`, and for
the form of the state dicts in `state_format`.

In each step, the entry point calls in this order:

    before_step               before the update; not for a compressor without step hooks
    update                    runs the update; DDP and FSDP2 call `note_update` after torch's
    commit_and_synchronize    makes the residuals final, and ends the round if that is due
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from mpitrain.comm import threaded
from mpitrain.comm.metered import metered_channel
from mpitrain.compressors import Compressor
from mpitrain.compressors.cast import Auto
from mpitrain.compressors.selection import dominant_compressor
from mpitrain.compressors.stats import Meter
from mpitrain.errors import MPITrainUserWarning, UsageError
from mpitrain.gradients import left_behind
from mpitrain.optim.consistency import DriftCheck
from mpitrain.optim.method.byte_counts import ByteCounts
from mpitrain.optim.method.codecs import assign_codecs, compressor_of, keep_state, need_loss_scale
from mpitrain.optim.method.communication import Communication, may_split_by_node
from mpitrain.optim.method.compression_tuner import CompressionTuner
from mpitrain.optim.method.dcp_state import StateDict, Stateful, pack
from mpitrain.optim.method.entry_point import EntryPoint
from mpitrain.optim.method.method_state import MethodState, renamed
from mpitrain.optim.method.method_weights import MethodWeights
from mpitrain.optim.method.model_average import ModelAverage
from mpitrain.optim.method.residual_carryover import ResidualCarryover
from mpitrain.optim.method.save_checks import SaveChecks
from mpitrain.optim.method.state_format import StateFormat
from mpitrain.optim.method.tools import MethodTools
from mpitrain.optim.options import DEFERRED, Options
from mpitrain.optim.step_checks import Faults, IdleOptimizerCheck
from mpitrain.runtime import granted_gpus, handled
from mpitrain.synchronizers.inner.grad_scaler import LossScale
from mpitrain.synchronizers.inner.optimizer_state import (
    UserOptions,
    average_optimizer_state,
    state_digest,
)
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.local_steps.exit_check import ExitCheck
from mpitrain.synchronizers.local_steps.local_base import UnsyncedWarning
from mpitrain.synchronizers.local_steps.replica import check_averageable
from mpitrain.synchronizers.protocol import create_rounds, resolve_between, traits_of
from mpitrain.synchronizers.rounds import Closure, EveryStep, JobGroup, ReplicaShards, Rounds, Step
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits, CommunicationState
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.flatten import FUSED_BYTES
from mpitrain.utils.gpu_streams import is_capturing
from mpitrain.utils.optimizer_list import check_not_zero
from mpitrain.utils.protocols import Comm
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.traffic import Traffic

CLOSED = "this method is closed, by close() or by a later one for its parameters"


class Method(Checkpointable):
    """What the ranks send and when, and the state that this leaves. The constructor is collective.

    Args:
        entry_point: Owns the method, which holds it weakly and is released when it is collected.
        comm: The ranks that all hold `weights`.
        optimizer: The torch optimizer or an `OptimizerList`; None if no steps are followed.
        reduce_gradients: Attaches the gradient hooks for True, and detaches them for False.
        meter: It may hold earlier counts.

    Attributes:
        communication: The channels, codecs and transports.
        rounds: The synchronizer at work. It decides after each step whether the ranks synchronize.
        state: Collects and loads what a checkpoint holds of compressor and synchronizer.
        model_average: Makes one model of the replicas of local steps.
        exit_check: Warns of an exit within a round. An adapter that ends the last one disables it.
        cleanup: Closes on `release`. No callback may refer to the method or its entry point.
        is_plain: There is neither a compressor nor a synchronizer.
        keeps_state: The compressors have residuals, or state of their own.
        needs_scale: They need to know the loss scale.
        needs_steps: The result would be wrong if the method missed a step.
        sees_discards: It looks for gradients that the program has cleared before the step.
        is_between_rounds: The last step has ended a round, or the round was ended since.
    """

    collective_state = True  # `Checkpoints` saves `full_state_dict()` once, not a state per rank

    def __init__(
        self,
        *,
        entry_point: EntryPoint,
        comm: Comm,
        weights: MethodWeights,
        optimizer: Any,
        options: Options,
        scheduler_sync: SchedulerSync,
        reduce_gradients: Callable[[bool], None],
        state_format: StateFormat,
        meter: Meter | None = None,
    ) -> None:
        granted_gpus.check()
        self.comm = comm
        self.weights = weights
        self.optimizer = optimizer
        self.options = options = _resolve_replicas(options, comm, weights.is_sharded)
        self.scheduler_sync = scheduler_sync
        self.state_format = state_format
        self.cleanup = ExitStack()
        self.in_join = False
        self.is_between_rounds = True
        self._entry_point_ref = weakref.ref(entry_point)
        self._release = _close_with(entry_point, self.cleanup)
        self._meter = meter or Meter(comm.size, comm.nodes, comm.rank)

        codecs = assign_codecs(options, weights, comm.size)
        self.is_plain = not (options["compressor"] or options["synchronizer"])
        self.keeps_state = keep_state(codecs.values())
        self.needs_scale = need_loss_scale(codecs.values())
        self.needs_steps = self.keeps_state or options["synchronizer"] is not None
        # With a deferred update the gradients are still in flight at the step.
        self.sees_discards = self.keeps_state and options["schedule"] not in DEFERRED
        self._discarded: list[int] = []  # the parameters without a gradient in this step

        self.communication = self._open_channels(codecs)
        self.carryover = ResidualCarryover(weights.params, partial(_scale_of, scheduler_sync))
        self.exit_check = ExitCheck(weights.model)
        self.model_average = self._create_model_average()
        self.state = self._create_empty_state()
        self.user_options = UserOptions(optimizer)
        self._loss_scale = LossScale(scheduler_sync)
        self.rounds = self._start_rounds(reduce_gradients)
        self._connect_rounds()
        self._tuner = self._create_tuner()
        self.byte_counts = ByteCounts(
            self.communication, self.rounds, self.state, weights.nbytes, options["algorithm"]
        )

        self.faults = Faults(comm)
        self.drift = self._create_drift_check()
        self.checks = SaveChecks(weights.whole, self.drift.note_initial, warns=comm.rank == 0)
        watched = weights.params if self.needs_steps and comm.size > 1 else ()
        self._idle = IdleOptimizerCheck(watched, self.faults)
        self.cleanup.callback(self.carryover.remove_hooks)
        for check in self.drift, self.checks, self._idle:
            self.cleanup.callback(check.close)

    # -- construction ----------------------------------------------------------------------------

    def _open_channels(self, codecs: dict[int, Compressor]) -> Communication:
        return Communication(
            comm=self.comm,
            model=self.weights.model,
            params=self.weights.params,
            is_sharded=self.weights.is_sharded,
            options=self.options,
            codecs=codecs,
            meter=self._meter,
            loss_scale=partial(_scale_of, self.scheduler_sync),
            cleanup=self.cleanup,
        )

    def _create_empty_state(self) -> MethodState:
        return MethodState(
            comm=self.comm,
            names=self.weights.names,
            options=self.options,
            optimizer=self.optimizer,
            transport=self.communication.transport,
            codecs=self.communication.codecs,
            carryover=self.carryover,
            model_average=self.model_average,
        )

    def _create_model_average(self) -> ModelAverage:
        weights = self.weights
        return ModelAverage(
            self.comm,
            weights.model,
            weights.by_name(weights.params),
            weights.shared,
            self.communication.model_buffers,
            weights.shardings,
            exit_check=self.exit_check,
            meter=self._meter,
            sum_over_shards=weights.sum_over_shards,
        )

    def _start_rounds(self, reduce_gradients: Callable[[bool], None]) -> Rounds:
        synchronizer = self.options["synchronizer"]
        if synchronizer is None:
            return EveryStep()
        weights = self.weights
        dtensors = weights.whole if weights.is_sharded else ()
        traits = traits_of(synchronizer)
        tools = MethodTools(
            optimizer=self.optimizer,
            params=weights.params,
            shards=ReplicaShards(weights.sharding_ids, weights.sum_over_shards, dtensors),
            scheduler_sync=self.scheduler_sync,
            loss_scale=self._loss_scale,
            traits=traits,
            communication=self.communication,
            state=self.state,
            model_average=self.model_average,
            set_hooks=reduce_gradients,
            cleanup=self.cleanup,
        )
        if isinstance(traits.between, JobGroup):
            rounds = traits.between.attach(tools, weights.model, self.options)
        else:
            rounds = create_rounds(synchronizer, tools)
        # Only the rounds tell whether there are local steps: `LocalSGD` on one rank takes none.
        if rounds.has_local_steps and not traits.sends_gradients:
            check_not_zero(self.optimizer, self._replica_size)
            check_averageable(weights.whole)
        return rounds

    def _connect_rounds(self) -> None:
        """Give the rounds to the parts that had to exist before them."""
        self.model_average.rounds = self.rounds
        if not self.is_plain:
            self.state.set_template(self.weights.whole, compressor_of(self.options))
        self.state.attach(self.rounds)

    def _create_tuner(self) -> CompressionTuner | None:
        """Return what decides for compressor="auto"."""
        communication = self.communication
        if not communication.gradient_codecs:
            return None
        codec = dominant_compressor(communication.codecs, self.weights.params)
        if not (isinstance(codec, Auto) and self.comm.control.timed):
            return None

        def all_reduce_max(values: Tensor) -> None:
            communication.channel.all_reduce(values, op="max", what="costs").wait()

        return CompressionTuner(codec.use, all_reduce_max, communication.over_nccl)

    def _create_drift_check(self) -> DriftCheck:
        weights = self.weights
        params = {**weights.shared, **weights.by_name(weights.whole)}
        noun = "replica" if weights.is_sharded else "rank"
        return DriftCheck(params, weights.whole, self.comm, noun, self.faults)

    @property
    def _replica_size(self) -> int:
        """The number of ranks that have the same model also during local steps."""
        return self.communication.gradient_comm.size if self.communication.between_nodes else 1

    def watch_model(self, model: Module, owner: str) -> None:
        """Warn of an evaluation or an exit within a round. The program calls us `owner`."""
        is_process = not isinstance(self.comm, threaded.Comm)
        if self.checks.warns and is_process and self.comm.size > self._replica_size:
            self.exit_check.enable(owner)
        if self.rounds.has_local_steps:
            self.model_average.reads.watch(self.cleanup)
        if self.rounds.has_local_steps and self.comm.rank == 0 and self.comm.size > 1:
            warning = UnsyncedWarning(self.model_average, owner)
            self.cleanup.callback(left_behind.before(model, warning.evaluated).remove)

    def continue_from(self, old: Method) -> None:
        """Take over the state of a drained method with other parameters and the same meter."""
        names = dict(zip(map(id, self.weights.params), self.weights.names, strict=True))
        old_params = old.weights.by_name(old.weights.params)
        new_names = {name: names.get(id(param), name) for name, param in old_params.items()}
        self.state.load(renamed(old.state.collect(), new_names))
        self.carryover.replace(old.carryover)
        self.state.averaged = old.state.averaged
        self.drift.fired = old.drift.fired
        self.checks.given = old.checks.given
        self.state.expected = old.state.expected

    # -- a training step -------------------------------------------------------------------------

    def before_step(
        self, closure: Closure, reduced: Callable[[], bool], first: bool = True
    ) -> Closure:
        """Prepare for the update, and return the closure to step with. Local.

        A gradient that is None although they are `reduced()` was discarded by the program. That
        cannot be seen after the step, in which some optimizers clear all gradients. `first` is
        false if another optimizer of the model has stepped, and may have cleared its own.
        """
        self._check_not_captured()
        self.model_average.before_step()
        self._idle.restart(stepping=True)
        if not (self.rounds.local or self.rounds.uneven):  # afterwards, updates may be in flight
            self.drift.sample(self.optimizer, others=True)
        self.state.check_loaded(self.checks.warn_once)
        self.state.release_loaded(self.weights.params, only_taken=True)
        if self.sees_discards:
            return self._watch_discards(closure, reduced, first)
        return closure

    def update(self, step: Step, closure: Closure, wrapper: Optimizer | None) -> Any:
        """Return step(closure). `wrapper` is the optimizer that a GradScaler may have stepped."""
        if self.carryover.pending:
            step = partial(self.carryover.step, step)
        if not self.rounds.local:
            return step(closure)
        self.rounds.begin()
        unscale = partial(self._loss_scale.unscale, self.weights.params, wrapper)
        with self.user_options.around_step():
            return self.rounds.update(step, closure, unscale)

    def note_update(self) -> None:
        """Do the work of `update` for an optimizer that has stepped already."""
        self.update(lambda closure: None, closure=None, wrapper=None)

    def commit_and_synchronize(self) -> bool:
        """Commit the step, and synchronize if due. Return whether a round ended. Collective."""
        self._meter.step(self.weights.nbytes)
        self.state.averaged = False
        if self.is_plain:
            return True
        self._idle.restart(stepping=False)
        self._commit_state()
        self.model_average.after_step()
        anchorings = self.rounds.anchorings
        round_ended = self.is_between_rounds = self.rounds.step()
        if self.rounds.anchorings > anchorings:
            self.drift.drop_postponed()
        self._watch_replicas(round_ended)
        if round_ended and self._tuner is not None:
            self._tuner.step()
        return round_ended

    def discard_backward(self) -> None:
        """Discard the residuals of the backward passes after the last step."""
        self.carryover.added.clear()
        residuals = self.communication.transport.residuals
        if residuals is not None and not self.rounds.local:
            residuals.discard()

    def _check_not_captured(self) -> None:
        """The replay of a CUDA graph runs no Python, so it would leave out `step`."""
        needs_step = self.keeps_state or not self.rounds.capturable
        if needs_step and is_capturing():
            raise UsageError(
                "optimizer.step() within the capture of a CUDA graph: a replay would skip the "
                "synchronizer's exchange and the update of residuals. Step outside the graph, and "
                "capture the model with torch.cuda.make_graphed_callables, or use "
                "torch.compile(mode='reduce-overhead')"
            )

    def _watch_discards(self, closure: Any, reduced: Callable[[], bool], first: bool) -> Closure:
        """Note the discarded gradients at once, and again after each call of `closure`."""
        indices = self.communication.codecs if first else self._discarded
        params = self.weights.whole

        def note_discarded() -> None:
            self._discarded = [i for i in indices if params[i].grad is None and reduced()]

        def watched_closure(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            note_discarded()
            return loss

        note_discarded()
        return watched_closure if closure else None

    def _commit_state(self) -> None:
        """The step was not skipped, so what it did to the method's state counts."""
        if self.rounds.local:  # the synchronizer has taken what a checkpoint held for it
            self.state.release_loaded(self.weights.params)
        elif (residuals := self.communication.transport.residuals) is not None:
            residuals.commit(self._discarded)

    def _watch_replicas(self, round_ended: bool) -> None:
        """Tell the checks whether local steps have left the replicas different or equal."""
        rounds = self.rounds
        self.exit_check.set_due(rounds.local and not rounds.in_sync)
        ended_local_steps = round_ended and rounds.local
        if ended_local_steps and rounds.in_sync and not rounds.uneven:
            self.drift.sample(self.optimizer, others=True)
        if ended_local_steps and rounds.optimizer_is_divided:
            rounds.optimizer_is_divided = False
            self.faults.note(
                "divided_optimizer",
                "the optimizer divides its state among the ranks, so with local steps each "
                "parameter learns from the data of one rank only: use an optimizer that updates "
                "all parameters on every rank, such as torch.optim.Muon",
            )

    # -- synchronizing and evaluating ------------------------------------------------------------

    @never_compile
    @handled.noting
    def synchronize(self, gradients: bool = True) -> None:
        """Complete all updates and end the round, so that all ranks have one model. Collective.

        `gradients` is False if `p.grad` will not be read.
        """
        self._check_open()
        with self._entry_point.synchronizing(gradients):
            if self.in_join:  # ranks without batches follow only the synchronizer's collectives
                self.rounds.finish()
            else:
                self.drain()

    def drain(self) -> None:
        """End the round and wait for all messages, once the entry point is done. Collective."""
        self.model_average.synchronize()
        self.communication.wait_all()
        self.is_between_rounds = True

    @contextmanager
    def averaged_model(self) -> Iterator[None]:
        """Hold the replicas' mean in the model, and then continue the round. Collective."""
        self._check_open()
        entry_point = self._entry_point
        if self.rounds.uneven:  # the replicas are at different steps, so they have no mean
            self.synchronize(gradients=False)
        entry_point.expose_weights()
        with self.model_average.temporarily(within_step=entry_point.within_step):
            try:
                yield
            finally:
                entry_point.expose_weights()

    @contextmanager
    def joining(self) -> Iterator[None]:
        """Enclose a block in which ranks may run out of batches. Its end ends the round."""
        was_in_join = self.in_join
        self.in_join = True
        try:
            yield
        finally:
            self.in_join = was_in_join
            self.exit_check.clear()

    def check_not_in_join(self, action: str) -> None:
        if self.in_join:
            raise UsageError(f"{action} needs all ranks: do it before or after optimizer.join()")

    # -- status ----------------------------------------------------------------------------------

    @property
    def in_sync(self) -> bool:
        """False within a round of local steps, and once the replicas were found to differ."""
        within_step = self._entry_point.within_step and not self.model_average.active
        may_differ = self.drift.fired or self.drift.in_doubt
        return self.model_average.in_sync and not (within_step or may_differ)

    @property
    def traffic(self) -> Traffic:
        """The bytes that this rank has sent, compared with dense gradients in every step."""
        return self.byte_counts.traffic(self._entry_point.reduces_twice)

    # -- state -----------------------------------------------------------------------------------

    def state_dict(self, **more: Any) -> StateDict:
        """Return this rank's state in a form that DCP can load, with the entries `more`. Local."""
        return self.state_format.for_this_rank(self.own_state(), self.state, **more)

    def own_state(self) -> StateDict:
        """Return this rank's state without what `state_dict` adds for DCP. Local."""
        self._entry_point.before_state_dict()
        state = self.state.state_dict()
        if self.state_format.place:
            state["shard"] = self.state_format.place
        return state

    @handled.noting
    def full_state_dict(self) -> StateDict:
        """End the round, and return a state that loads on any number of ranks. Collective.

        It averages what differs between the ranks, also in the optimizer's state.
        """
        self._check_open()
        with self._entry_point.saving():
            self._average_state(residuals=True)
        return self.state_format.for_any_ranks(self.own_state())

    def note_program_saves(self) -> None:
        """Call it before the program itself takes a state that ends the round."""
        if self.checks.warns:  # other ranks need not read the model for a save
            self.model_average.reads.note_save()

    def state_for_writers(self) -> StateDict:
        """Return `full_state_dict` for a framework in which at most one rank of a node saves.

        Only the first rank of each node gets divided state whole.
        """
        with self.keeping_pieces():
            state = self.full_state_dict()
        self.state.join_pieces(state)
        return state

    def load_state_dict(self, state_dict: StateDict) -> None:
        """Load the result of any of the methods above, on all ranks."""
        own = self.state_format.own_part(state_dict, self.state)
        self._check_open()
        self._entry_point.expose_weights()
        self.state.load_state_dict(self.state.unpack(own))
        self._entry_point.after_load()

    def start_empty(self) -> None:
        """Stand in for `load_state_dict` if a checkpoint was saved without a method."""
        self.load_state_dict({"names": [], "owner": None, "rounds": {}, "kept": {}})

    def stateful(self) -> Stateful:
        """Return the state as an object for another library's checkpoints."""
        return Stateful(self._state_for_dcp, self.load_state_dict, self._load_dcp_entry)

    def _state_for_dcp(self) -> StateDict:
        self.note_program_saves()
        state = self.full_state_dict()
        return pack(state, self.state.saved_template, origin=self.state_format.origin)

    def _load_dcp_entry(self, directory: Any, key: str) -> None:
        from mpitrain.optim.method.dcp_reader import read_entry  # DCP is slow to import

        template = self.state.template.items()
        shards: Any = {("kept", *path): param for path, param in template if is_dtensor(param)}
        if entry := read_entry(directory, key, shards):
            self.load_state_dict(self.state_format.from_dcp_entry(entry))
            return
        self.start_empty()
        self.checks.warn_once(
            f"{str(directory)!r} has no entry {key!r}, so any residuals and outer momentum "
            "start empty: unless the method is new to this run, give the key under which "
            "dcp.save got its stateful()",
            MPITrainUserWarning,
        )

    def _average_state(self, residuals: bool) -> None:
        """Drain, then average per-rank optimizer state, and `residuals`. Collective.

        What has been averaged is not sent again, unless a step, a load or the program changed it.
        """
        self.drain()
        self.model_average.rewind_generators()
        checksum = partial(state_digest, self.optimizer)
        averages_optimizer = self.rounds.local and not self.state.is_still_averaged(checksum)
        if residuals:
            self.state.average(self._average_residuals)
        if averages_optimizer and self.rounds.cheap_saves:
            self.rounds.cheap_saves.equalize_optimizer_state()
        elif averages_optimizer:
            average_optimizer_state(self.optimizer, self.communication.metered_comm)

    def _average_residuals(self, flat: Tensor) -> None:
        if self.state.is_still_averaged(lambda: sketch_digest(flat)):
            return
        channel = metered_channel(self.communication.dense.lane, self.comm, self._meter)
        # Two ranks would need scratch for half of `flat`. With more, a split would change the sums.
        count = FUSED_BYTES // flat.itemsize
        for block in flat.split(count) if self.comm.size == 2 else [flat]:
            channel.all_reduce(block, what="residuals").wait()

    # -- `Checkpointable` ------------------------------------------------------------------------

    def __checkpoint__(self) -> Checkpointable:
        return self

    def checkpoint_traits(self) -> CheckpointTraits:
        return CheckpointTraits(
            communicates=self._entry_point.wraps_optimizer,
            ranks=self.comm.size,
            asynchronous=traits_of(self.options["synchronizer"]).own_pace,
            has_state=self.needs_steps,
            is_within_round=not self.model_average.in_sync,
            has_pieces=not self.weights.is_sharded,
        )

    def keeping_pieces(self) -> AbstractContextManager[None]:
        return self.state.keeping_pieces()

    def finish_updates(self) -> None:
        if self._entry_point.wraps_optimizer:  # otherwise `full_state_dict` does all
            self.synchronize(gradients=False)

    def restore_pieces(self) -> None:
        self.state.gather_after_checkpoint()

    def pin_buckets(self) -> None:
        self._entry_point.pin_buckets()

    def communication_state(self) -> CommunicationState:
        plan = {**self._entry_point.bucket_plan(), "method": self.state.collect()}
        return {"plan": plan, "rows": {}}

    def follow_schedulers(self, objects: Sequence[object], is_complete: bool) -> None:
        self.scheduler_sync.add(objects)
        self.scheduler_sync.complete |= is_complete

    def empty_shards(self, outline: StateDict) -> dict[Tensor, Tensor]:
        return self.state_format.empty_shards(outline)

    def load_communication_state(self, state: CommunicationState) -> list[str]:
        self._entry_point.resume_plan(state["plan"])
        return self.state.load(state["plan"].get("method", {}))

    # -- closing ---------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._release.alive

    def close(self) -> None:
        """Make model and optimizer equal on all ranks, and `release`. Collective, once."""
        if not self.is_open:
            return
        self.check_not_in_join("close()")
        entry_point = self._entry_point
        drops_state = entry_point.wraps_optimizer  # so it need be neither averaged nor gathered
        try:
            with self.keeping_pieces() if drops_state else nullcontext(), entry_point.closing():
                self._average_state(residuals=not drops_state)
        finally:
            self.release()

    def release(self) -> None:
        """Remove all hooks and return the channels, without communicating."""
        if self.is_open:
            entry_point = self._entry_point
            entry_point.detach()
            self._release()

    def _check_open(self) -> None:
        if not self.is_open:
            raise UsageError(CLOSED)

    @property
    def _entry_point(self) -> EntryPoint:
        entry_point = self._entry_point_ref()
        if entry_point is None:
            raise UsageError(CLOSED)
        return entry_point


def _resolve_replicas(options: Options, comm: Comm, is_sharded: bool) -> Options:
    """Return `options` without between="auto". Under FSDP2, `comm` has a rank of each replica."""
    node_count = comm.node_count if may_split_by_node(comm) and not is_sharded else 1
    synchronizer = resolve_between(options["synchronizer"], comm.size, node_count)
    return {**options, "synchronizer": synchronizer}


def _close_with(owner: object, cleanup: ExitStack) -> weakref.finalize[[], object]:
    """Return a function that closes `cleanup` once. It also runs when `owner` is collected."""
    release = weakref.finalize(owner, cleanup.close)
    release.atexit = False
    return release


def _scale_of(scheduler_sync: SchedulerSync) -> float:
    """Not a method, through which `cleanup` would keep the `Method` and the model alive."""
    scaler = scheduler_sync.scaler
    return 1.0 if scaler is None else scaler.get_scale()
