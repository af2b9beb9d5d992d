"""Combines the compressor and the synchronizer of one optimizer.

`DistributedOptimizer` and the methods that are registered with DDP or FSDP2 each have a `Strategy`.
In each step they call, in this order:

    before_step               before the update; not for a compressor without step hooks
    update                    runs the update; DDP and FSDP2 call `note_update` after torch's
    commit_and_synchronize    makes the residuals final, and ends the round if that is due
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Any

import torch

from mpitrain import compressors
from mpitrain.comm import threaded
from mpitrain.comm.metered import metered_channel, reduces_by_node
from mpitrain.compressors import Compressor
from mpitrain.compressors.cast import Auto
from mpitrain.compressors.selection import dominant_compressor
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients import left_behind
from mpitrain.optim.consistency import DriftCheck
from mpitrain.optim.method.communication import Communication, may_split_by_node
from mpitrain.optim.method.compression_tuner import CompressionTuner
from mpitrain.optim.method.method_state import MethodState, renamed
from mpitrain.optim.method.model_average import ModelAverage, Named
from mpitrain.optim.method.residual_carryover import ResidualCarryover
from mpitrain.optim.method.save_checks import SaveChecks
from mpitrain.optim.method.tools import MethodTools
from mpitrain.optim.options import DEFERRED, Options
from mpitrain.optim.step_checks import Faults, IdleOptimizerCheck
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
from mpitrain.synchronizers.rounds import EveryStep, JobGroup, ReplicaShards, Rounds
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import sharding_ids
from mpitrain.utils.flatten import FUSED_BYTES
from mpitrain.utils.gpu_streams import is_capturing
from mpitrain.utils.optimizer_list import check_not_zero
from mpitrain.utils.protocols import Comm


class Strategy:
    """What the ranks send and when. The constructor is collective.

    Args:
        params: The parameters to train. Under FSDP2 they are the shards of `dtensors`.
        set_hooks: Attaches the gradient hooks for True, and detaches them for False.
        cleanup: Closing it releases the channels and removes the hooks.
        others: The model's parameters that all ranks share, whether trained or not; shards too.
        meter: It may hold earlier counts.
        sum_over_shards: Under FSDP2, adds up a CPU tensor over the ranks of this replica.

    Attributes:
        communication: The channels, codecs and transports.
        rounds: The synchronizer at work. It decides after each step whether the ranks synchronize.
        state: What a checkpoint holds of compressor and synchronizer.
        stateful: Whether there is a compressor or a synchronizer at all.
    """

    def __init__(
        self,
        *,
        comm: Comm,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        params: Sequence[torch.Tensor],
        names: Sequence[str],
        options: Options,
        sync: SchedulerSync,
        set_hooks: Callable[[bool], None],
        cleanup: ExitStack,
        others: Named,
        dtensors: Named | None = None,
        meter: Meter | None = None,
        sum_over_shards: Callable[[torch.Tensor], object] = lambda values: None,
    ) -> None:
        dtensors = dtensors or {}
        shardings = dict(zip(dtensors, sharding_ids(dtensors.values()), strict=True))
        self._comm = comm
        self._optimizer = optimizer
        self._params = params
        self._names = names
        self._options = _resolve_replicas(options, comm, is_sharded=bool(dtensors))
        self._sync = sync
        self._cleanup = cleanup
        self._meter = meter or Meter(comm.size, comm.nodes, comm.rank)
        self._dtensors = [dtensors[name] for name in names] if dtensors else []
        self._whole_params = self._dtensors or params
        self.shardings = [shardings[name] for name in names] if dtensors else []
        self._traits = traits_of(self._options["synchronizer"])
        self.stateful = bool(self._options["compressor"] or self._options["synchronizer"])
        self._nbytes = sum(param.nbytes for param in params if param.requires_grad)
        self._loss_scale = LossScale(sync)
        self.user_options = UserOptions(optimizer)

        # Not a method, through which `cleanup` would keep this object and the model alive.
        def scale() -> float:
            return 1.0 if sync.scaler is None else sync.scaler.get_scale()

        self.communication = Communication(
            comm=comm,
            model=model,
            params=params,
            is_sharded=bool(dtensors),
            options=self._options,
            codecs=self._assign_codecs(),
            meter=self._meter,
            loss_scale=scale,
            cleanup=cleanup,
        )
        self._create_empty_state(scale)
        self._add_model_average(model, others, shardings, sum_over_shards)
        self.rounds: Rounds = EveryStep()
        if self._options["synchronizer"] is not None:
            self._start_synchronizer(
                model, ReplicaShards(self.shardings, sum_over_shards), set_hooks
            )
        self._configure_compression()
        self._attach_state()
        self._add_checks(others)

    # -- construction ----------------------------------------------------------------------------

    def _create_empty_state(self, scale: Callable[[], float]) -> None:
        self.carryover = ResidualCarryover(self._params, scale)
        self._cleanup.callback(self.carryover.remove_hooks)
        self.state = MethodState(self._comm, self._names, self._options, self.carryover)
        if (residuals := self.communication.transport.residuals) is not None:
            self.state.register("gradients", residuals)

    def _assign_codecs(self) -> dict[int, Compressor]:
        """A single rank compresses nothing, and a `SharedRun` only what goes to other jobs."""
        compressor = compressor_of(self._options)
        if compressor is None or self._comm.size == 1 or self._job_group:
            return {}
        # Whole parameters, because what is too small to compress must not depend on the mesh.
        codecs = compressors.assign_compressors(compressor, self._whole_params, self._names)
        empty_shards = {i for i in range(len(self._dtensors)) if not self._params[i].numel()}
        return {i: codec for i, codec in codecs.items() if i not in empty_shards}

    @property
    def _job_group(self) -> JobGroup | None:
        between = self._traits.between
        return between if isinstance(between, JobGroup) else None

    def _start_synchronizer(
        self, model: torch.nn.Module, shards: ReplicaShards, set_hooks: Callable[[bool], None]
    ) -> None:
        tools = MethodTools(
            optimizer=self._optimizer,
            params=self._params,
            shards=shards,
            scheduler_sync=self._sync,
            loss_scale=self._loss_scale,
            traits=self._traits,
            communication=self.communication,
            state=self.state,
            model_average=self.model_average,
            set_hooks=set_hooks,
            cleanup=self._cleanup,
        )
        if self._job_group:
            self.rounds = self._job_group.attach(tools, model, self._options)
        else:
            self.rounds = create_rounds(self._options["synchronizer"], tools)
        self.model_average.rounds = self.rounds
        # Only the rounds tell whether there are local steps: `LocalSGD` on one rank takes none.
        if self.rounds.has_local_steps and not self._traits.sends_gradients:
            check_not_zero(self._optimizer, self._replica_size)
            check_averageable(self._whole_params)

    @property
    def _replica_size(self) -> int:
        """The number of ranks that have the same model also during local steps."""
        return self.communication.gradient_comm.size if self.communication.between_nodes else 1

    def _configure_compression(self) -> None:
        """Tell the other parts what the codecs need."""
        codecs = self.communication.codecs
        has_feedback = any(codec.feedback for codec in codecs.values())
        traits = [compressors.traits_of(codec) for codec in codecs.values()]
        self.needs_scale = has_feedback or any(each.needs_loss_scale for each in traits)
        self.keeps_state = has_feedback or any(each.state_names for each in traits)
        self._tuner: CompressionTuner | None = None
        self.layout: dict[str, Any] = {}  # options of the flat gradient buffer
        if codecs and not self.communication.between_nodes:
            self.layout = {"codes": codecs, "apart": True, "part": inf}
            codec = dominant_compressor(codecs, self._params)
            if isinstance(codec, Auto) and self._comm.control.timed:
                self._tuner = CompressionTuner(
                    codec.use, self._all_reduce_max, self.communication.over_nccl
                )

    def _all_reduce_max(self, values: torch.Tensor) -> None:
        self.communication.channel.all_reduce(values, op="max", what="costs").wait()

    def _add_model_average(
        self,
        model: torch.nn.Module,
        others: Named,
        shardings: Any,
        sum_over_shards: Callable[[torch.Tensor], object],
    ) -> None:
        trained = dict(zip(self._names, self._params, strict=True))
        self.exit_check = ExitCheck(model)
        self.model_average = ModelAverage(
            self._comm,
            model,
            trained,
            others,
            self.communication.model_buffers,
            shardings,
            exit_check=self.exit_check,
            meter=self._meter,
            sum_over_shards=sum_over_shards,
        )

    def _attach_state(self) -> None:
        if self.stateful:
            self.state.set_template(self._whole_params, compressor_of(self._options))
        self.state.attach(
            optimizer=self._optimizer,
            rounds=self.rounds,
            transport=self.communication.transport,
            codecs=self.communication.codecs,
            model_average=self.model_average,
        )

    def _add_checks(self, others: Named) -> None:
        comm = self._comm
        trained = dict(zip(self._names, self._whole_params, strict=True))
        reduced = list(trained.values())
        noun = "replica" if self._dtensors else "rank"
        self.faults = Faults(comm)
        self.drift = DriftCheck({**others, **trained}, reduced, comm, noun, self.faults)
        self._cleanup.callback(self.drift.close)
        self.checks = SaveChecks(reduced, self.drift.note_initial)
        self.checks.warns = comm.rank == 0
        self._cleanup.callback(self.checks.close)
        self.needs_steps = self.keeps_state or self._options["synchronizer"] is not None
        watched = self._params if self.needs_steps and comm.size > 1 else ()
        self._idle = IdleOptimizerCheck(watched, self.faults)
        self._cleanup.callback(self._idle.close)
        # With a deferred update the gradients are still in flight at the step.
        self.sees_discards = self.keeps_state and self._options["schedule"] not in DEFERRED
        self._discarded: list[int] = []  # the parameters without a gradient in this step

    def watch_model(self, model: torch.nn.Module, owner: str) -> None:
        """Warn of an evaluation or an exit within a round. The program calls us `owner`."""
        is_process = not isinstance(self._comm, threaded.Comm)
        if self.checks.warns and is_process and self._comm.size > self._replica_size:
            self.exit_check.enable(owner)
        if self.rounds.has_local_steps and self._comm.rank == 0 and self._comm.size > 1:
            handle = left_behind.before(model, UnsyncedWarning(self, owner).evaluated)
            self._cleanup.callback(handle.remove)

    # -- a training step -------------------------------------------------------------------------

    def before_step(self, closure: Any, reduced: Callable[[], bool], first: bool = True) -> Any:
        """Prepare for the update, and return the closure to step with. Local.

        A gradient that is None although they are `reduced()` was discarded by the program. That
        cannot be seen after the step, in which some optimizers clear all gradients. `first` is
        false if another optimizer of the model has stepped, and may have cleared its own.
        """
        self._check_not_captured()
        self.model_average.before_step()
        self._idle.restart(stepping=True)
        if not (self.rounds.local or self.rounds.uneven):  # afterwards, updates may be in flight
            self.drift.sample(self._optimizer, others=True)
        self.state.check_loaded(self.checks.warn_once)
        self.state.release_loaded(self._params, only_taken=True)
        if self.sees_discards:
            return self._watch_discards(closure, reduced, first)
        return closure

    def _watch_discards(self, closure: Any, reduced: Callable[[], bool], first: bool) -> Any:
        """Note the discarded gradients at once, and again after each call of `closure`."""
        indices = self.communication.codecs if first else self._discarded
        params = self._whole_params

        def note_discarded() -> None:
            self._discarded = [i for i in indices if params[i].grad is None and reduced()]

        def watched_closure(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            note_discarded()
            return loss

        note_discarded()
        return watched_closure if closure else closure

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

    def update(self, step: Callable[[Any], Any], closure: Any, amp: dict[str, Any]) -> Any:
        """Return step(closure). `amp` holds the attributes that a GradScaler sets."""
        if self.carryover.pending:
            step = partial(self.carryover.step, step)
        if not self.rounds.local:
            return step(closure)
        self.rounds.begin()
        unscale = partial(self._loss_scale.unscale, self._params, amp)
        with self.user_options.around_step():
            return self.rounds.update(step, closure, unscale)

    def note_update(self) -> None:
        """Do the work of `update` for an optimizer that has stepped already."""
        self.update(lambda closure: None, closure=None, amp={})

    def commit_and_synchronize(self) -> bool:
        """Commit the step, and synchronize if due. Return whether a round ended. Collective."""
        self._meter.step(self._nbytes)
        self.state.averaged = False
        if not self.stateful:
            return True
        self._idle.restart(stepping=False)
        self._commit_state()
        round_ended = self.rounds.step()
        self._watch_replicas(round_ended)
        if round_ended and self._tuner is not None:
            self._tuner.step()
        return round_ended

    def _commit_state(self) -> None:
        """The step was not skipped, so what it did to the method's state counts."""
        if self.rounds.local:  # the synchronizer has taken what a checkpoint held for it
            self.state.release_loaded(self._params)
        elif (residuals := self.communication.transport.residuals) is not None:
            residuals.commit(self._discarded)

    def _watch_replicas(self, round_ended: bool) -> None:
        """Tell the checks whether local steps have left the replicas different or equal."""
        rounds = self.rounds
        self.exit_check.set_due(rounds.local and not rounds.in_sync)
        ended_local_steps = round_ended and rounds.local
        if ended_local_steps and rounds.in_sync and not rounds.uneven:
            self.drift.sample(self._optimizer, others=True)
        if ended_local_steps and rounds.optimizer_is_divided:
            rounds.optimizer_is_divided = False
            self.faults.note(
                "divided_optimizer",
                "the optimizer divides its state among the ranks, so with local steps each "
                "parameter learns from the data of one rank only: use an optimizer that updates "
                "all parameters on every rank, such as torch.optim.Muon",
            )

    def zero_grad(self) -> None:
        """Discard the residuals of the backward passes after the last step."""
        self.carryover.added.clear()
        residuals = self.communication.transport.residuals
        if residuals is not None and not self.rounds.local:
            residuals.discard()

    def pop_steps(self, default: int = 0) -> int:
        """Return the steps applied in the background after the last call, or else `default`."""
        return self.rounds.pop_steps() if self.rounds.asynchronous else default

    # -- status ----------------------------------------------------------------------------------

    @property
    def in_sync(self) -> bool:
        """Whether all ranks have the same model, if only temporarily."""
        return self.rounds.in_sync or self.model_average.active

    @property
    def nbytes(self) -> tuple[int, int]:
        """The bytes sent, and those of dense gradients. Cheap, unlike `traffic`."""
        meter = self._meter
        return int(meter.sent if self._counts_messages else meter.dense), int(meter.dense)

    @property
    def other_nbytes(self) -> int:
        return int(self._meter.other)

    @property
    def _counts_messages(self) -> bool:
        return bool(self.state.parts or self.rounds.local)

    @property
    def dense_off_node(self) -> int:
        return int(self._meter.dense * self._meter.off_node_shares["ring"])

    @property
    def traffic(self) -> Traffic:
        meter = self._meter
        residual = self.state.residual_norm()
        sent, dense = self.nbytes
        off_node = meter.off_node if self._counts_messages else self.dense_off_node
        ring_bytes = meter.ring_bytes if self._counts_messages else off_node
        return Traffic(
            sent=sent,
            dense=dense,
            encoding=meter.seconds,
            residual=residual,
            drift=self.rounds.drift,
            late=self.rounds.late,
            within_node=int(meter.within_node),
            skipped=meter.skipped,
            off_node=int(off_node),
            other=self.other_nbytes,
            total_off_node=int(off_node - self._ring_excess() * ring_bytes + meter.other_off_node),
        )

    def _ring_excess(self) -> float:
        """Return the share of a ring's bytes between nodes that our dense collectives save."""
        comm = self._comm
        algorithm = self._options["algorithm"]
        is_chosen = algorithm == "auto" and reduces_by_node(
            comm, self._nbytes, self.communication.on_device
        )
        if comm.size == 1 or not (is_chosen or algorithm == "hierarchical"):
            return 0.0
        return 1 - (1 - 1 / comm.node_count) / (1 - 1 / comm.size)

    # -- between steps ---------------------------------------------------------------------------

    def drain(self) -> None:
        """End the round and wait for all messages. Collective."""
        self.model_average.synchronize()
        self.communication.wait_all()

    def average(self, residuals: bool = True) -> None:
        """Drain, then average per-rank optimizer state, and `residuals`. Collective.

        What has been averaged is not sent again, unless a step, a load or the program changed it.
        """
        self.drain()
        self.model_average.rewind_generators()
        checksum = partial(state_digest, self._optimizer)
        averages_optimizer = self.rounds.local and not self.state.is_still_averaged(checksum)
        if residuals:
            self.state.average(self._average_residuals)
        if averages_optimizer and self.rounds.cheap_saves:
            self.rounds.cheap_saves.equalize_optimizer_state()
        elif averages_optimizer:
            average_optimizer_state(self._optimizer, self.communication.metered_comm)

    def _average_residuals(self, flat: torch.Tensor) -> None:
        if self.state.is_still_averaged(lambda: sketch_digest(flat)):
            return
        channel = metered_channel(self.communication.dense.lane, self._comm, self._meter)
        # Two ranks would need scratch for half of `flat`. With more, a split would change the sums.
        count = FUSED_BYTES // flat.itemsize
        for block in flat.split(count) if self._comm.size == 2 else [flat]:
            channel.all_reduce(block, what="residuals").wait()

    def continue_from(self, old: "Strategy") -> None:
        """Take over the state of a drained Strategy with other parameters and the same meter."""
        names = dict(zip(map(id, self._params), self._names, strict=True))
        old_names = zip(old._names, old._params, strict=True)
        new_names = {name: names.get(id(param), name) for name, param in old_names}
        self.state.load(renamed(old.state.collect(), new_names))
        self.carryover.replace(old.carryover)
        self.state.averaged = old.state.averaged
        self.drift.fired = old.drift.fired
        self.checks.given = old.checks.given
        self.state.expected = old.state.expected


def _resolve_replicas(options: Options, comm: Comm, is_sharded: bool) -> Options:
    """Return `options` without between="auto". Under FSDP2, `comm` has a rank of each replica."""
    node_count = comm.node_count if may_split_by_node(comm) and not is_sharded else 1
    synchronizer = resolve_between(options["synchronizer"], comm.size, node_count)
    return {**options, "synchronizer": synchronizer}


def compressor_of(options: Options) -> Any:
    """Return the compressor that the program gave, or else the synchronizer's own, or None."""
    default = traits_of(options.get("synchronizer")).default_compressor
    return default if options.get("compressor") is None else options["compressor"]
