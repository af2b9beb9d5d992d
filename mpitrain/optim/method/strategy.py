"""Combines the compressor and the synchronizer of one optimizer.

`transport` reduces gradient buckets, dense or compressed. `rounds` decides after each step whether
the ranks synchronize. `state` is what a checkpoint holds of both.
"""

from collections.abc import Callable, Sequence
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
from mpitrain.compressors.compat import context_type
from mpitrain.compressors.hierarchical import (
    Hierarchy,
    cross_comm,
    node_split,
    open_hierarchy,
    shard_count,
)
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.compressors.selection import dominant_compressor, max_phases
from mpitrain.compressors.stats import Meter, Traffic
from mpitrain.errors import UsageError
from mpitrain.gradients import left_behind
from mpitrain.gradients.buffers import Buffers
from mpitrain.optim.consistency import DriftCheck
from mpitrain.optim.method.compression_tuner import CompressionTuner
from mpitrain.optim.method.method_state import CODEC, MethodState, renamed
from mpitrain.optim.method.model_average import ModelAverage, Named
from mpitrain.optim.method.residual_carryover import ResidualCarryover
from mpitrain.optim.method.save_checks import SaveChecks
from mpitrain.optim.options import DEFERRED, Options
from mpitrain.optim.step_checks import IdleOptimizerCheck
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
from mpitrain.synchronizers.transports.bsp import BSP
from mpitrain.synchronizers.transports.compressed import CompressedTransport
from mpitrain.utils.digests import digest
from mpitrain.utils.dtensors import sharding_ids
from mpitrain.utils.flatten import FUSED_BYTES
from mpitrain.utils.gpu_streams import SharedStreams, is_capturing
from mpitrain.utils.optimizer_list import check_not_zero
from mpitrain.utils.protocols import Channel, Comm
from mpitrain.utils.torch_compat import never_compile

_node_comms: WeakKeyDictionary[Comm, Comm] = WeakKeyDictionary()


class Strategy:
    """What the ranks send and when. The constructor is collective.

    set_hooks(on) attaches or detaches the gradient hooks. Closing `cleanup` releases the channels.
    `others` are the model's parameters that all ranks share, whether trained or not. Under FSDP2,
    `params` and `others` are the shards of `dtensors`. `meter` may hold earlier counts.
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
        options = _resolve_replicas(options, comm, is_sharded=bool(dtensors))
        self._comm, self._optimizer, self._params, self._names = comm, optimizer, params, names
        self._options, self._sync, dtensors = options, sync, dtensors or {}
        shardings = dict(zip(dtensors, sharding_ids(dtensors.values()), strict=True))
        self._dtensors = [dtensors[name] for name in names if dtensors]
        self.shardings = [shardings[name] for name in names if dtensors]
        self._set_hooks, self._cleanup = set_hooks, cleanup
        self._sum_over_shards = sum_over_shards
        self._before_retire = ExitStack()  # closed before any channel is released
        self._traits = traits = traits_of(options["synchronizer"])
        self._sends_gradients, self._own_codec = traits.sends_gradients, traits.codec
        self.stateful = bool(options["compressor"] or options["synchronizer"])
        self.on_device = any(param.device.type != "cpu" for param in params)
        self.between_nodes = traits.between == "nodes"
        self.gradient_comm = _node_comm(comm) if self.between_nodes else comm
        self.channel = self.gradient_comm.lane("buckets")  # the Coordinator releases this one
        comm.control.apart(self.channel.lane)
        # An NCCL collective starts only when all ranks have called it.
        self._mpi_only = options["algorithm"] != "auto" or not traits.waits_for_all_ranks
        self.channel.lane.mpi_only = self._mpi_only
        has_nccl = self.on_device and getattr(comm, "device_backend", "mpi") == "nccl"
        self._single_queue = getattr(comm, "single_queue", False)
        self.over_nccl = has_nccl and (self._single_queue or not self._mpi_only)
        self._meter = meter or Meter(comm.size, comm.nodes, comm.rank)
        dense = self._dense_transport()
        self.flags_channel = dense.flags  # for host tensors, which must not wait for a device
        self.transport: BSP | CompressedTransport = dense
        self.metered_comm = metered(comm, self._meter)  # for all that is sent beside the rounds
        self.buffers = self._model_buffers = self._buffers(model, self.channel, self.gradient_comm)
        self.rounds: Rounds = EveryStep()
        self.codecs: dict[int, Compressor] = {}  # by parameter index
        self._nbytes = sum(param.nbytes for param in params if param.requires_grad)
        # Not a method, through which `cleanup` would keep this object and the model alive.
        self._loss_scale = lambda: 1.0 if sync.scaler is None else sync.scaler.get_scale()
        self.carryover = ResidualCarryover(params, self._loss_scale)
        cleanup.callback(self.carryover.remove_hooks)
        self.state = MethodState(comm, names, options, self.carryover)
        if self.stateful:
            self._combine(model, dense)
            self.state.set_template(self._dtensors or params, compressor_of(options))
        self._configure_compression()
        self._add_model_average(model, others, shardings)
        self._add_checks(others)

    def _dense_transport(self) -> BSP:
        flags = self._open_channel("flags", self.gradient_comm) if self.on_device else None
        probes = MeteredComm(self.gradient_comm, self._meter)
        return BSP(self.channel, self._options["algorithm"], flags, probes)

    def _buffers(self, model: torch.nn.Module, channel: Channel, comm: Comm) -> Buffers:
        return Buffers(model, self._options["buffers"], metered_channel(channel, comm, self._meter))

    def _add_model_average(self, model: torch.nn.Module, others: Named, shardings: Any) -> None:
        trained = dict(zip(self._names, self._params, strict=True))
        buffers = self._model_buffers
        self.exit_check = ExitCheck(model)
        self.model_average = ModelAverage(
            self._comm,
            self.rounds,
            model,
            trained,
            others,
            buffers,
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
        comm, params = self._comm, self._params
        trained = dict(zip(self._names, self._dtensors or params, strict=True))
        reduced, noun = list(trained.values()), "replica" if self._dtensors else "rank"
        self.drift = DriftCheck({**others, **trained}, reduced, comm, noun)
        self._cleanup.callback(self.drift.close)
        self.checks = SaveChecks(reduced, self.drift.note_initial)
        self.checks.warns = comm.rank == 0
        self._cleanup.callback(self.checks.close)
        self.needs_steps = self.keeps_state or self._options["synchronizer"] is not None
        self._idle = IdleOptimizerCheck(params if self.needs_steps and comm.size > 1 else ())
        self._cleanup.callback(self._idle.close)
        # With a deferred update the gradients are still in flight at the step.
        self.sees_discards = self.keeps_state and self._options["schedule"] not in DEFERRED
        self._discarded: list[int] = []  # the parameters without a gradient in this step

    def _configure_compression(self) -> None:
        feedback = any(codec.feedback for codec in self.codecs.values())
        traits = [compressors.traits_of(codec) for codec in self.codecs.values()]
        self.needs_scale = feedback or any(each.needs_loss_scale for each in traits)
        self.keeps_state = feedback or any(each.state_names for each in traits)
        self._sync.may_scale |= self.needs_scale
        self._tuner: CompressionTuner | None = None
        self.layout: dict[str, Any] = {}  # options of the flat gradient buffer
        if self.codecs and not self.between_nodes:
            self.layout = {"codes": self.codecs, "apart": True, "part": inf}
            codec = dominant_compressor(self.codecs, self._params)
            if isinstance(codec, Auto) and self._comm.control.timed:
                self._tuner = CompressionTuner(codec.use, self._max, self.over_nccl)

    def _combine(self, model: torch.nn.Module, dense: BSP) -> None:
        comm, params, options, buffers = self._comm, self._params, self._options, self.buffers
        compressor, synchronizer = compressor_of(options), options["synchronizer"]
        if self.between_nodes:
            dense = BSP(self._open_channel("moves"), options["algorithm"])
            buffers = self._model_buffers = self._buffers(model, dense.lane, comm)
        jobs = self._traits.between if isinstance(self._traits.between, JobGroup) else None
        if compressor is not None and comm.size > 1 and not jobs:
            whole = self._dtensors or params  # what is small must not depend on the mesh
            assigned = compressors.assign_compressors(compressor, whole, self._names)
            empty = {i for i in range(len(self._dtensors)) if not params[i].numel()}
            self.codecs = {i: codec for i, codec in assigned.items() if i not in empty}
        self._dense = dense  # over all ranks
        lockstep = synchronizer is not None
        self._open_pipeline(lockstep)
        if comm.size > 1 and not self.between_nodes:
            self.transport = self._new_transport(self._loss_scale, self._hierarchy)
            self.state.register("gradients", self.transport.residuals)
            polls = not (lockstep or self._single_queue or self.transport.side_stream)
            if self._hierarchy is not None and polls:
                self._poll_in_backward()
        if synchronizer is not None:
            tools = Tools(
                comm=comm,
                optimizer=self._optimizer,
                params=list(params),  # `on_master_weights` replaces its items
                codes=self.codecs,
                buffers=buffers,
                meter=self._meter,
                feed=self._reduce_gradients,
                carry=self._lend_transport,
                keep=self.state.register,
                lane=self._open_channel,
                companions=self._sync,
                average_model=self._average_model,
                shardings=self.shardings,
                divide_state=partial(self._divide_state, model),
                sum_over_shards=self._sum_over_shards,
                node_groups=partial(_node_groups, comm, options),
            )
            if jobs:
                self.rounds = jobs._attach(tools, model, options)
            else:
                self.rounds = make_rounds(synchronizer, tools)
                self._check_local_steps()

    def _check_local_steps(self) -> None:
        """Only the rounds tell whether there are any: `LocalSGD` on one rank takes none."""
        takes_local_steps = self.rounds.local or isinstance(self.rounds, LocalRounds)
        if takes_local_steps and not self._sends_gradients:
            replica_size = self.gradient_comm.size if self.between_nodes else 1
            check_not_zero(self._optimizer, replica_size)
            check_averageable(self._dtensors or self._params)

    def _average_model(self, params: Sequence[torch.Tensor]) -> int:
        return self.model_average.average(dict(zip(self._names, params, strict=True)))

    def _open_pipeline(self, lockstep: bool) -> None:
        comm, codecs = self._comm, list(self.codecs.values())
        background = (
            bool(codecs)
            and self._traits.background_exchange
            and not self.over_nccl  # it enqueues all phases at once
            and getattr(comm, "_thread_safe", False)
            and all(compressors.traits_of(codec).thread_safe for codec in codecs)
        )
        if background and self._single_queue:  # the thread needs an order of its own
            comm = comm.split(0)
        splittable = [codec for codec in codecs if node_split(codec)]
        self._hierarchy: Hierarchy | None = None
        if splittable and _compresses_between_nodes(comm, self._options):
            self._hierarchy = open_hierarchy(comm, _node_comm(comm), splittable, self._open_channel)
            codecs = [codec for codec in codecs if not node_split(codec)]
        phases = max_phases([self._own_codec] if self._own_codec else codecs, comm.size)
        channels = [self._open_channel(f"messages {phase + 1}", comm) for phase in range(phases)]
        self._pipeline = Pipeline(channels, self._meter, lockstep, self._single_queue, background)
        if background:
            self._before_retire.callback(self._pipeline.wait_for_thread)
            on_shutdown(WeakMethod(self._pipeline.wait_for_thread))

    def _poll_in_backward(self) -> None:
        """Advance the exchanges at every gradient, not only when a bucket is full.

        The link would otherwise idle from a bucket's reduction within the node to the next bucket.
        """
        if len({param.device for param in self._params}) > 1:  # hooks would run in several threads
            return
        pipeline, streams = self._pipeline, SharedStreams()

        @never_compile
        def advance(param: Any) -> None:
            streams.add(param.device)
            with streams:  # an exchange may have begun on another one
                pipeline.advance()

        for param in (param for param in self._params if param.requires_grad):
            handle = param.register_post_accumulate_grad_hook(advance)
            self._cleanup.callback(handle.remove)

    def _open_channel(self, name: str, comm: Comm | None = None, **options: Any) -> Any:
        comm = comm or self._comm
        channel = comm.lane(name, **options)
        channel.lane.mpi_only = self._mpi_only
        self._comm.control.apart(channel.lane)
        self._cleanup.callback(comm.retire, channel, self._before_retire.close)
        return channel

    def _new_transport(
        self,
        scale: Callable[[], float],
        hierarchy: Hierarchy | None,
        residuals: ResidualBuffer | None = None,
    ) -> CompressedTransport:
        fixed_order = getattr(self._comm, "reproducible", False)
        context = context_type(self.codecs.values())
        rank = context(self._comm.rank, self._comm.size, reproducible=fixed_order)
        codec = dominant_compressor(self.codecs, self._params)
        transport = CompressedTransport(
            self._dense, self._pipeline, rank, codec, self._meter, scale, hierarchy, residuals
        )
        transport.residuals.in_place = bool(self._dtensors)  # a sharded model is short of memory
        if self.over_nccl:  # a process group runs the exchange in the caller's thread
            codecs = filter(None, (*self.codecs.values(), self._own_codec))
            safe = all(compressors.traits_of(codec).thread_safe for codec in codecs)
            transport.side_stream = self._single_queue or safe
        return transport

    def _divide_state(self, model: torch.nn.Module) -> NodeDivision | None:
        """Return the means for a node's ranks to divide the state of the rounds. Collective."""
        comm, params = self._comm, self._params
        exchanges_shards = self.between_nodes and _compresses_between_nodes(comm, self._options)
        if not (exchanges_shards and can_divide(model, params, self.codecs.values())):
            return None
        node_comm = _node_comm(comm)
        hierarchy = self._hierarchy or open_hierarchy(comm, node_comm, [], self._open_channel)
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
        if self._own_codec is not None:
            self.state.register(CODEC, transport.residuals)
        elif not self._sends_gradients:
            self.state.register("moves", transport.residuals)
        elif isinstance(self.transport, CompressedTransport):
            transport.residuals = self.transport.residuals
        return transport

    def _reduce_gradients(self, on: bool) -> None:
        """Start or stop reducing gradients in backward."""
        self._set_hooks(on)
        if isinstance(self.transport, CompressedTransport) and not (on or self._sends_gradients):
            self.carryover.add("gradients", self.transport.residuals.release())

    def _max(self, values: torch.Tensor) -> None:
        self.channel.all_reduce(values, op="max", what="costs").wait()

    def watch_model(self, model: torch.nn.Module, owner: str) -> None:
        """Warn of an evaluation or an exit within a round. The program calls us `owner`."""
        replica_size = self.gradient_comm.size if self.between_nodes else 1
        is_process = not isinstance(self._comm, threaded.Comm)
        if self.checks.warns and is_process and self._comm.size > replica_size:
            self.exit_check.enable(owner)
        if isinstance(self.rounds, LocalRounds):
            self._cleanup.callback(self.rounds.extended_timeout.close)
            if self._comm.rank == 0 and self._comm.size > 1:
                handle = left_behind.before(model, UnsyncedWarning(self, owner).evaluated)
                self._cleanup.callback(handle.remove)

    def _mean(self, flat: torch.Tensor) -> None:
        if self.state.is_still_averaged(lambda: digest(flat)):
            return
        channel = self._dense.lane if self.stateful else self.channel
        channel = metered_channel(channel, self._comm, self._meter)
        # Two ranks would need scratch for half of `flat`. With more, a split would change the sums.
        count = FUSED_BYTES // flat.itemsize
        for block in flat.split(count) if self._comm.size == 2 else [flat]:
            channel.all_reduce(block, what="residuals").wait()

    def advance(self) -> None:
        """Call it after launching a bucket. Collective on a torch process group.

        Polling cannot start later phases there, because their order would differ between ranks.
        All exchanges but the newest advance by one phase instead, which keeps the link busy.
        """
        if self.stateful and self._single_queue:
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
        if not self.sees_discards:
            return closure
        indices = self.codecs if first else self._discarded

        def note_discarded(loss: Any = None) -> Any:
            params = self._dtensors or self._params
            self._discarded = [i for i in indices if params[i].grad is None and reduced()]
            return loss

        note_discarded()
        return closure and (lambda *args, **kwargs: note_discarded(closure(*args, **kwargs)))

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

    def synchronize_if_due(self) -> bool:
        """Commit the residuals and synchronize if due; return whether a round has ended."""
        self._meter.step(self._nbytes)
        self.state.averaged = False
        if not self.stateful:
            return True
        self._idle.restart(stepping=False)
        if isinstance(self.transport, CompressedTransport) and not self.rounds.local:
            self.transport.residuals.commit(self._discarded)
        if self.rounds.local:
            self.state.release_loaded(self._params)
        round_ended = self.rounds.step()
        self.exit_check.set_due(self.rounds.local and not self.rounds.level)
        if round_ended and self.rounds.local and self.rounds.level and not self.rounds.uneven:
            self.drift.sample(self._optimizer, others=True)
        if round_ended and self._tuner is not None:
            self._tuner.step()
        return round_ended

    def zero_grad(self) -> None:
        """Discard the residuals of the backward passes after the last step."""
        self.carryover.added.clear()
        if isinstance(self.transport, CompressedTransport) and not self.rounds.local:
            self.transport.residuals.discard()

    def pop_steps(self, default: int = 0) -> int:
        """Return the steps applied in the background after the last call, or else `default`."""
        return self.rounds.clerk.pop_steps() if self.rounds.clerk else default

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
        meter, rounds = self._meter, self.rounds
        residual = self.state.residual_norm()
        late = getattr(rounds.clerk, "late", 0)
        off_node = meter.off_node if self._counts_messages else self.dense_off_node
        counts = late, int(meter.within_node), meter.skipped, int(off_node)
        items = *self.nbytes, meter.seconds, residual, rounds.drift, 0.0, *counts
        rings = meter.ring_bytes if self._counts_messages else off_node
        total_off_node = int(off_node - self._ring_excess() * rings + meter.other_off_node)
        return Traffic(*items, other=self.other_nbytes, total_off_node=total_off_node)

    def _ring_excess(self) -> float:
        """Return the share of a ring's bytes between nodes that our dense collectives save."""
        comm, algorithm = self._comm, self._options["algorithm"]
        is_chosen = algorithm == "auto" and reduces_by_node(comm, self._nbytes, self.on_device)
        if comm.size == 1 or not (is_chosen or algorithm == "hierarchical"):
            return 0.0
        return 1 - (1 - 1 / comm.node_count) / (1 - 1 / comm.size)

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
            self.state.average(self._mean)
        if averages_optimizer and self.rounds.cheap_saves:
            self.rounds.cheap_saves.equalize_optimizer_state()
        elif averages_optimizer:
            average_optimizer_state(self._optimizer, self.metered_comm)

    def continue_from(self, old: "Strategy") -> None:
        """Take over the state of a drained Strategy with other parameters and the same meter."""
        names = dict(zip(map(id, self._params), self._names, strict=True))
        old_names = zip(old._names, old._params, strict=True)
        new_names = {name: names.get(id(param), name) for name, param in old_names}
        self.state.load(renamed(old.state.collect(), new_names))
        self.carryover.replace(old.carryover)
        self.state.averaged = old.state.averaged
        self.drift.fired = old.drift.fired
        self.checks.given, self.state.expected = old.checks.given, old.state.expected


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
