"""Combines the compressor and the synchronizer of one optimizer.

`DistributedOptimizer` and the methods that are registered with DDP or FSDP2 each have a `Strategy`.
In each step they call, in this order:

    before_step               before the update; not for a compressor without step hooks
    update                    runs the update; DDP and FSDP2 call `note_update` after torch's
    commit_and_synchronize    makes the residuals final, and ends the round if that is due
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

import torch

from mpitrain import compressors
from mpitrain.comm import threaded
from mpitrain.comm.metered import MeteredComm, metered, metered_channel, reduces_by_node
from mpitrain.compressors import Compressor, ResidualBuffer
from mpitrain.compressors.cast import Auto
from mpitrain.compressors.hierarchical import (
    Hierarchy,
    cross_comm,
    node_split,
    open_hierarchy,
    shard_count,
)
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.compressors.protocol import RankContext
from mpitrain.compressors.selection import dominant_compressor, max_phases
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients import left_behind
from mpitrain.gradients.buffers import Buffers
from mpitrain.optim.consistency import DriftCheck
from mpitrain.optim.method.channels import Channels
from mpitrain.optim.method.compression_tuner import CompressionTuner
from mpitrain.optim.method.method_state import CODEC, MethodState, renamed
from mpitrain.optim.method.model_average import ModelAverage, Named
from mpitrain.optim.method.residual_carryover import ResidualCarryover
from mpitrain.optim.method.save_checks import SaveChecks
from mpitrain.optim.options import DEFERRED, Options
from mpitrain.optim.step_checks import Faults, IdleOptimizerCheck
from mpitrain.runtime.exit_hooks import on_shutdown
from mpitrain.synchronizers.compat import CustomRounds, make_rounds
from mpitrain.synchronizers.divided.division import NodeDivision, can_divide
from mpitrain.synchronizers.inner.optimizer_state import average_optimizer_state, state_digest
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.local_steps.exit_check import ExitCheck
from mpitrain.synchronizers.local_steps.local_base import LocalRounds, UnsyncedWarning
from mpitrain.synchronizers.local_steps.replica import check_averageable
from mpitrain.synchronizers.protocol import resolve_between, traits_of
from mpitrain.synchronizers.rounds import EveryStep, JobGroup, NodeGroups, Rounds, Tools
from mpitrain.transports.bsp import BSP
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import sharding_ids
from mpitrain.utils.flatten import FUSED_BYTES
from mpitrain.utils.gpu_streams import SharedStreams, is_capturing
from mpitrain.utils.optimizer_list import check_not_zero
from mpitrain.utils.protocols import Channel, Comm
from mpitrain.utils.torch_compat import never_compile

_node_comms: WeakKeyDictionary[Comm, Comm] = WeakKeyDictionary()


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
        transport: Reduces the gradient buckets, dense or compressed.
        gradient_comm: The ranks that average their gradients: all, or this node's.
        rounds: The synchronizer at work. It decides after each step whether the ranks synchronize.
        codecs: The compressor of each parameter, by index. Dense ones have no entry.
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
        self._set_hooks = set_hooks
        self._cleanup = cleanup
        self._sum_over_shards = sum_over_shards
        self._meter = meter or Meter(comm.size, comm.nodes, comm.rank)
        self._dtensors = [dtensors[name] for name in names] if dtensors else []
        self._whole_params = self._dtensors or params
        self.shardings = [shardings[name] for name in names] if dtensors else []
        self._traits = traits_of(self._options["synchronizer"])
        self.stateful = bool(self._options["compressor"] or self._options["synchronizer"])
        self.on_device = any(param.device.type != "cpu" for param in params)
        self.between_nodes = self._traits.between == "nodes"

        self._set_up_dense_training(model)
        self._create_empty_state()
        if self.stateful:
            self._add_compressor_and_synchronizer(model)
        self._configure_compression()
        self._add_model_average(model, others, shardings)
        self._add_checks(others)

    # -- construction ----------------------------------------------------------------------------

    def _set_up_dense_training(self, model: torch.nn.Module) -> None:
        """Average dense gradients in every step. A compressor or synchronizer replaces parts."""
        comm = self._comm
        algorithm = self._options["algorithm"]
        # An NCCL collective starts only when all ranks have called it.
        mpi_only = algorithm != "auto" or not self._traits.waits_for_all_ranks
        self._channels = Channels(comm, self._cleanup, on_device=self.on_device, mpi_only=mpi_only)
        self.over_nccl = self._channels.over_nccl
        self.gradient_comm = _node_comm(comm) if self.between_nodes else comm
        self.channel: Channel = self._channels.open_unowned("buckets", self.gradient_comm)
        flags = self._channels.open("flags", self.gradient_comm) if self.on_device else None
        probes = MeteredComm(self.gradient_comm, self._meter)
        self._dense = BSP(self.channel, algorithm, flags, probes)  # over all ranks, in the end
        self.flags_channel = self._dense.flags  # for host tensors, which must not wait for a device
        self.transport: BSP | CompressedTransport = self._dense
        self.metered_comm = metered(comm, self._meter)  # for all that is sent beside the rounds
        self.buffers = self._create_buffers(model, self.channel, self.gradient_comm)
        self._model_buffers = self.buffers  # over all ranks, in the end
        self.rounds: Rounds = EveryStep()
        self.codecs: dict[int, Compressor] = {}
        self._nbytes = sum(param.nbytes for param in self._params if param.requires_grad)

    def _create_buffers(self, model: torch.nn.Module, channel: Channel, comm: Comm) -> Buffers:
        return Buffers(model, self._options["buffers"], metered_channel(channel, comm, self._meter))

    def _create_empty_state(self) -> None:
        sync = self._sync
        # Not a method, through which `cleanup` would keep this object and the model alive.
        self._loss_scale = lambda: 1.0 if sync.scaler is None else sync.scaler.get_scale()
        self.carryover = ResidualCarryover(self._params, self._loss_scale)
        self._cleanup.callback(self.carryover.remove_hooks)
        self.state = MethodState(self._comm, self._names, self._options, self.carryover)

    def _add_compressor_and_synchronizer(self, model: torch.nn.Module) -> None:
        if self.between_nodes:  # backward stays within the node, so the rounds need their own
            self._dense = BSP(self._channels.open("moves"), self._options["algorithm"])
            self._model_buffers = self._create_buffers(model, self._dense.lane, self._comm)
        self.codecs = self._assign_codecs()
        self._open_pipeline()
        if self._comm.size > 1 and not self.between_nodes:
            self._compress_gradients()
        if self._options["synchronizer"] is not None:
            self._start_synchronizer(model)
        self.state.set_template(self._whole_params, compressor_of(self._options))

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

    def _open_pipeline(self) -> None:
        """Open a channel for each phase of the compressed exchanges."""
        comm = self._comm
        single_queue = self._channels.single_queue
        background = self._exchanges_in_background()
        if background and single_queue:  # the thread needs an order of its own
            comm = comm.split(0)
        codecs = list(self.codecs.values())
        splittable = [codec for codec in codecs if node_split(codec)]
        self._hierarchy: Hierarchy | None = None
        if splittable and _compresses_between_nodes(comm, self._options):
            node_comm = _node_comm(comm)
            self._hierarchy = open_hierarchy(comm, node_comm, splittable, self._channels.open)
            codecs = [codec for codec in codecs if not node_split(codec)]
        if self._traits.codec:  # the synchronizer has its own
            codecs = [self._traits.codec]
        phases = range(max_phases(codecs, comm.size))
        channels = [self._channels.open(f"messages {phase + 1}", comm) for phase in phases]
        lockstep = self._options["synchronizer"] is not None
        self._pipeline = Pipeline(channels, self._meter, lockstep, single_queue, background)
        if background:
            self._channels.before_release.callback(self._pipeline.wait_for_thread)
            on_shutdown(WeakMethod(self._pipeline.wait_for_thread))

    def _exchanges_in_background(self) -> bool:
        """Say whether a thread is to encode and exchange, while the program takes further steps."""
        if not self.codecs or not self._traits.background_exchange:
            return False
        if self.over_nccl:  # it enqueues all phases at once
            return False
        return getattr(self._comm, "thread_safe", False) and _are_thread_safe(self.codecs.values())

    def _compress_gradients(self) -> None:
        """Send the buckets of backward through the codecs; without any, they stay dense."""
        self.transport = self._new_transport(self._loss_scale, self._hierarchy)
        self.state.register("gradients", self.transport.residuals)
        has_fixed_order = self._options["synchronizer"] is not None or self._channels.single_queue
        can_poll = not (has_fixed_order or self.transport.side_stream)
        if can_poll and self._hierarchy is not None:
            self._poll_in_backward()

    def _poll_in_backward(self) -> None:
        """Advance the exchanges at every gradient, not only when a bucket is full.

        The link would otherwise idle from a bucket's reduction within the node to the next bucket.
        """
        if len({param.device for param in self._params}) > 1:  # hooks would run in several threads
            return
        pipeline = self._pipeline
        streams = SharedStreams()

        @never_compile
        def advance(param: Any) -> None:
            streams.add(param.device)
            with streams:  # an exchange may have begun on another one
                pipeline.advance()

        for param in (param for param in self._params if param.requires_grad):
            handle = param.register_post_accumulate_grad_hook(advance)
            self._cleanup.callback(handle.remove)

    def _start_synchronizer(self, model: torch.nn.Module) -> None:
        tools = Tools(
            comm=self._comm,
            optimizer=self._optimizer,
            params=list(self._params),  # `on_master_weights` replaces its items
            codes=self.codecs,
            buffers=self._model_buffers,
            meter=self._meter,
            feed=self._reduce_gradients,
            carry=self._lend_transport,
            keep=self.state.register,
            lane=self._channels.open,
            companions=self._sync,
            average_model=self._average_model,
            shardings=self.shardings,
            divide_state=partial(self._divide_state, model),
            sum_over_shards=self._sum_over_shards,
            node_groups=partial(_node_groups, self._comm, self._options),
        )
        if self._job_group:
            self.rounds = self._job_group._attach(tools, model, self._options)
        else:
            self.rounds = make_rounds(self._options["synchronizer"], tools)
            self._check_local_steps()

    def _check_local_steps(self) -> None:
        """Only the rounds tell whether there are any: `LocalSGD` on one rank takes none."""
        takes_local_steps = self.rounds.local or isinstance(self.rounds, LocalRounds)
        if takes_local_steps and not self._traits.sends_gradients:
            check_not_zero(self._optimizer, self._replica_size)
            check_averageable(self._whole_params)

    @property
    def _replica_size(self) -> int:
        """The number of ranks that have the same model also during local steps."""
        return self.gradient_comm.size if self.between_nodes else 1

    def _configure_compression(self) -> None:
        """Tell the other parts what the codecs need."""
        has_feedback = any(codec.feedback for codec in self.codecs.values())
        traits = [compressors.traits_of(codec) for codec in self.codecs.values()]
        self.needs_scale = has_feedback or any(each.needs_loss_scale for each in traits)
        self.keeps_state = has_feedback or any(each.state_names for each in traits)
        self._sync.may_scale |= self.needs_scale
        self._tuner: CompressionTuner | None = None
        self.layout: dict[str, Any] = {}  # options of the flat gradient buffer
        if self.codecs and not self.between_nodes:
            self.layout = {"codes": self.codecs, "apart": True, "part": inf}
            codec = dominant_compressor(self.codecs, self._params)
            if isinstance(codec, Auto) and self._comm.control.timed:
                self._tuner = CompressionTuner(codec.use, self._all_reduce_max, self.over_nccl)

    def _all_reduce_max(self, values: torch.Tensor) -> None:
        self.channel.all_reduce(values, op="max", what="costs").wait()

    def _add_model_average(self, model: torch.nn.Module, others: Named, shardings: Any) -> None:
        trained = dict(zip(self._names, self._params, strict=True))
        self.exit_check = ExitCheck(model)
        self.model_average = ModelAverage(
            self._comm,
            self.rounds,
            model,
            trained,
            others,
            self._model_buffers,
            shardings,
            exit_check=self.exit_check,
            meter=self._meter,
            sum_over_shards=self._sum_over_shards,
        )
        self.state.attach(
            optimizer=self._optimizer,
            rounds=self.rounds,
            transport=self.transport,
            codecs=self.codecs,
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
        if isinstance(self.rounds, LocalRounds):
            self._cleanup.callback(self.rounds.extended_timeout.close)
            if self._comm.rank == 0 and self._comm.size > 1:
                handle = left_behind.before(model, UnsyncedWarning(self, owner).evaluated)
                self._cleanup.callback(handle.remove)

    # -- the `Tools` of a synchronizer -----------------------------------------------------------

    def _average_model(self, params: Sequence[torch.Tensor]) -> int:
        return self.model_average.average(dict(zip(self._names, params, strict=True)))

    def _new_transport(
        self,
        scale: Callable[[], float],
        hierarchy: Hierarchy | None,
        residuals: ResidualBuffer | None = None,
    ) -> CompressedTransport:
        comm = self._comm
        fixed_order = getattr(comm, "reproducible", False)
        context = RankContext(comm.rank, comm.size, reproducible=fixed_order)
        codec = dominant_compressor(self.codecs, self._params)
        transport = CompressedTransport(
            self._dense, self._pipeline, context, codec, self._meter, scale, hierarchy, residuals
        )
        transport.residuals.in_place = bool(self._dtensors)  # a sharded model is short of memory
        if self.over_nccl:  # a process group runs the exchange in the caller's thread
            codecs = filter(None, (*self.codecs.values(), self._traits.codec))
            transport.side_stream = self._channels.single_queue or _are_thread_safe(codecs)
        return transport

    def _divide_state(self, model: torch.nn.Module) -> NodeDivision | None:
        """Return the means for a node's ranks to divide the state of the rounds. Collective."""
        comm = self._comm
        params = self._params
        exchanges_shards = self.between_nodes and _compresses_between_nodes(comm, self._options)
        if not (exchanges_shards and can_divide(model, params, self.codecs.values())):
            return None
        node_comm = _node_comm(comm)
        hierarchy = self._hierarchy or open_hierarchy(comm, node_comm, [], self._channels.open)
        hierarchy = replace(hierarchy, divided=True)
        self.state.division = NodeDivision(
            comm=comm,
            node_comm=node_comm,
            peers=cross_comm(comm),
            hierarchy=hierarchy,
            params=params,
            codecs=self.codecs,
            meter=self._meter,
            new_transport=partial(self._new_transport, lambda: 1.0, hierarchy),
        )
        return self.state.division

    def _lend_transport(self, residuals: ResidualBuffer | None = None) -> CompressedTransport:
        """Return a transport for the synchronizer's parameter deltas or delayed gradients."""
        hierarchy = self._hierarchy and replace(self._hierarchy, blocking=True)
        transport = self._new_transport(lambda: 1.0, hierarchy, residuals)
        if self._traits.codec is not None:
            self.state.register(CODEC, transport.residuals)
        elif not self._traits.sends_gradients:
            self.state.register("moves", transport.residuals)
        elif isinstance(self.transport, CompressedTransport):
            transport.residuals = self.transport.residuals
        return transport

    def _reduce_gradients(self, on: bool) -> None:
        """Start or stop reducing gradients in backward."""
        self._set_hooks(on)
        sends_only_deltas = not (on or self._traits.sends_gradients)
        if sends_only_deltas and isinstance(self.transport, CompressedTransport):
            self.carryover.add("gradients", self.transport.residuals.release())

    # -- a training step -------------------------------------------------------------------------

    def advance(self) -> None:
        """Call it after launching a bucket. Collective on a torch process group.

        Polling cannot start later phases there, because their order would differ between ranks.
        All exchanges but the newest advance by one phase instead, which keeps the link busy.
        """
        if self.stateful and self._channels.single_queue:
            self._pipeline.next_phase(skip_newest=True)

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
        indices = self.codecs if first else self._discarded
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
        needs_step = self.keeps_state or not isinstance(self.rounds, EveryStep)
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
        if self.rounds.local and isinstance(self.rounds, LocalRounds | CustomRounds):
            return self.rounds.update(step, closure, amp)
        return step(closure)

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
        elif isinstance(self.transport, CompressedTransport):
            self.transport.residuals.commit(self._discarded)

    def _watch_replicas(self, round_ended: bool) -> None:
        """Tell the checks whether local steps have left the replicas different or equal."""
        rounds = self.rounds
        self.exit_check.set_due(rounds.local and not rounds.level)
        ended_local_steps = round_ended and rounds.local
        if ended_local_steps and rounds.level and not rounds.uneven:
            self.drift.sample(self._optimizer, others=True)
        if ended_local_steps and isinstance(rounds, LocalRounds) and rounds.optimizer_is_divided:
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
        if isinstance(self.transport, CompressedTransport) and not self.rounds.local:
            self.transport.residuals.discard()

    def pop_steps(self, default: int = 0) -> int:
        """Return the steps applied in the background after the last call, or else `default`."""
        return self.rounds.clerk.pop_steps() if self.rounds.clerk else default

    # -- status ----------------------------------------------------------------------------------

    @property
    def level(self) -> bool:
        """Whether all ranks have the same model, if only temporarily."""
        return self.rounds.level or self.model_average.active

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
            late=getattr(self.rounds.clerk, "late", 0),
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
        is_chosen = algorithm == "auto" and reduces_by_node(comm, self._nbytes, self.on_device)
        if comm.size == 1 or not (is_chosen or algorithm == "hierarchical"):
            return 0.0
        return 1 - (1 - 1 / comm.node_count) / (1 - 1 / comm.size)

    # -- between steps ---------------------------------------------------------------------------

    def drain(self) -> None:
        """End the round and wait for all messages. Collective."""
        self.model_average.synchronize()
        if self.stateful:
            self._pipeline.wait_all()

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
            average_optimizer_state(self._optimizer, self.metered_comm)

    def _average_residuals(self, flat: torch.Tensor) -> None:
        if self.state.is_still_averaged(lambda: sketch_digest(flat)):
            return
        channel = metered_channel(self._dense.lane, self._comm, self._meter)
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


def _are_thread_safe(codecs: Iterable[Compressor]) -> bool:
    return all(compressors.traits_of(codec).thread_safe for codec in codecs)


def _resolve_replicas(options: Options, comm: Comm, is_sharded: bool) -> Options:
    """Return `options` without between="auto". Under FSDP2, `comm` has a rank of each replica."""
    node_count = comm.node_count if _may_split_by_node(comm) and not is_sharded else 1
    synchronizer = resolve_between(options["synchronizer"], comm.size, node_count)
    return {**options, "synchronizer": synchronizer}


def _may_split_by_node(comm: Comm) -> bool:
    is_reproducible = getattr(comm, "reproducible", False)  # results must not depend on the nodes
    return getattr(comm, "can_split", True) and not is_reproducible


def _compresses_between_nodes(comm: Comm, options: Options) -> bool:
    """Say whether the ranks of a node should average exactly before they compress."""
    return (
        1 < comm.node_count < comm.size
        and _may_split_by_node(comm)
        and options["schedule"] not in DEFERRED  # ranks need not advance the phases after step()
        and traits_of(options["synchronizer"]).supports_hierarchy
    )


def _node_groups(comm: Comm, options: Options) -> NodeGroups | None:
    if not _compresses_between_nodes(comm, options):
        return None
    return NodeGroups(_node_comm(comm), cross_comm(comm), shard_count(comm))


def compressor_of(options: Options) -> Any:
    """Return the compressor that the program gave, or else the synchronizer's own, or None."""
    default = traits_of(options.get("synchronizer")).default_compressor
    return default if options.get("compressor") is None else options["compressor"]


def _node_comm(comm: Comm) -> Comm:
    """Return the communicator of this node's ranks. The first call is collective."""
    if comm.node_count > 1 and comm not in _node_comms:
        _node_comms[comm] = comm.split(comm.node)
    return _node_comms.get(comm, comm)
