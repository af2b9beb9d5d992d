"""Keeps the import paths of earlier releases working, for programs, pickles and batch scripts.

Names are relative to `mpitrain`. The modules of a moved package follow it without a row of their
own. To rename a released module, class, function or constant, add it to one of the tables.
For arguments and class members, use `renamed_arguments` and `renamed_members`.
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Sequence
from functools import partial, wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])

# Released module: its place today.
MOVED = {
    # backend
    "backend.doors": "backend.registration",
    "backend.group": "backend.process_group",
    "backend.lengths": "backend.ops",
    "backend.messages": "backend.p2p",
    "backend.moved": "backend.ops",
    "backend.records": "backend.work",
    "backend.reductions": "backend.ops",
    "backend.rendezvous": "comm.rendezvous",
    "backend.summed": "backend.ops",
    "backend.way": "backend.context",
    "backend.works": "backend.work",
    # checkpoint
    "checkpoint.background": "checkpoint.writing.background",
    "checkpoint.blocks": "checkpoint.snapshots.blocks",
    "checkpoint.bulk": "checkpoint.format.bulk",
    "checkpoint.claims": "checkpoint.storage.claims",
    "checkpoint.classes": "checkpoint.format.classes",
    "checkpoint.collective": "checkpoint.writing.collective",
    "checkpoint.communication": "checkpoint.contents.communication",
    "checkpoint.compare": "checkpoint.reading.compare",
    "checkpoint.convert": "checkpoint.reading.convert",
    "checkpoint.crew": "checkpoint.reading.crew",
    "checkpoint.differing": "checkpoint.contents.differing",
    "checkpoint.directory": "checkpoint.storage.directory",
    "checkpoint.dtensors": "checkpoint.contents.dtensors",
    "checkpoint.dtypes": "checkpoint.format.dtypes",
    "checkpoint.exchange": "checkpoint.writing.exchange",
    "checkpoint.fence": "checkpoint.storage.fence",
    "checkpoint.files": "checkpoint.storage.files",
    "checkpoint.gather": "checkpoint.writing.gather",
    "checkpoint.hdf5": "checkpoint.format.hdf5",
    "checkpoint.interpreter": "checkpoint.writing.interpreter",
    "checkpoint.job": "checkpoint.writing.job",
    "checkpoint.layout": "checkpoint.format.layout",
    "checkpoint.modules": "checkpoint.contents.modules",
    "checkpoint.names": "checkpoint.contents.names",
    "checkpoint.opening": "checkpoint.reading.opening",
    "checkpoint.output": "checkpoint.writing.output",
    "checkpoint.per_rank": "checkpoint.contents.per_rank",
    "checkpoint.prune": "checkpoint.storage.prune",
    "checkpoint.rawbytes": "checkpoint.format.rawbytes",
    "checkpoint.read_errors": "checkpoint.reading.read_errors",
    "checkpoint.reader": "checkpoint.reading.reader",
    "checkpoint.removal": "checkpoint.storage.removal",
    "checkpoint.rng": "checkpoint.contents.rng",
    "checkpoint.sharded": "checkpoint.writing.sharded",
    "checkpoint.shared": "checkpoint.writing.shared",
    "checkpoint.snapshot_directory": "checkpoint.snapshots.snapshot_directory",
    "checkpoint.snapshot_load": "checkpoint.snapshots.snapshot_load",
    "checkpoint.snapshot_write": "checkpoint.snapshots.snapshot_write",
    "checkpoint.state": "checkpoint.contents.state",
    "checkpoint.streams": "checkpoint.contents.streams",
    "checkpoint.training_state": "checkpoint.contents.training_state",
    "checkpoint.tree": "checkpoint.format.tree",
    "checkpoint.verify": "checkpoint.reading.verify",
    "checkpoint.writer": "checkpoint.writing.writer",
    # cli
    "advise": "cli.advise",
    "advise.apart": "cli.perfmodel.step_model",
    "advise.choice": "cli.advise.ranking",
    "advise.cores": "cli.perfmodel.event_clock",
    "advise.exchange": "cli.perfmodel.message_cost",
    "advise.known": "cli.perfmodel.constants",
    "advise.network": "cli.perfmodel.network",
    "advise.overlap": "cli.perfmodel.step_model",
    "advise.rehearsal": "cli.advise.calibration",
    "advise.speeds": "cli.advise.calibration",
    "advise.steps": "cli.perfmodel.step_model",
    "advise.traced": "cli.advise.trace_profile",
    "advise.unequal": "cli.perfmodel.step_model",
    "bench.codes": "cli.bench.compressors",
    "bench.pauses": "cli.bench.stragglers",
    "bench.statistics": "cli.common.statistics",
    "checkpoint.inspect": "cli.inspect",
    "compare": "cli.compare",
    "compare.across": "cli.compare.tables",
    "compare.alike": "cli.compare.train",
    "compare.clocked": "cli.compare.step_time",
    "compare.crew": "cli.compare.pool",
    "compare.digits_task": "cli.compare.tasks",
    "compare.grid": "cli.compare.plots",
    "compare.names": "cli.common.method_spec",
    "compare.options": "cli.compare.main",
    "compare.picture": "cli.compare.plots",
    "compare.runs": "cli.compare.pool",
    "compare.sooner": "cli.compare.time_to_loss",
    "compare.text_task": "cli.compare.tasks",
    "compare.trained": "cli.compare.train",
    "describe": "cli.describe",
    "describe.clock": "cli.perfmodel.clock",
    "describe.links": "cli.perfmodel.links",
    "describe.options": "cli.perfmodel.options",
    "describe.profiles": "cli.perfmodel.profiles",
    "describe.sheet": "cli.perfmodel.csv_reader",
    "doctor": "cli.doctor.main",
    "doctor_ranks": "cli.doctor",
    "launcher": "cli.launcher",
    "plotting": "cli.common.plotting",
    "reports": "cli.reports",
    "submit": "cli.submit",
    # comm
    "alone": "comm.alone",
    "announcing": "comm.announcing",
    "chooser": "comm.algorithm_selector",
    "cli.common.ranks": "cli.launcher.ranks",
    "communicator": "comm.communicator",
    "differentiable": "comm.autograd",
    "lanes": "comm.lanes",
    "meeting": "comm.threaded",
    "objects": "comm.objects",
    "replicas": "comm.replicas",
    "roll_call": "comm.roll_call",
    "table": "comm.table",
    "together": "comm.threaded",
    "tracked": "comm.autograd_dispatch",
    "turns": "comm.threaded",
    "world": "comm.world",
    # compressors
    "compressors.agreed": "compressors.shared_indices",
    "compressors.auto": "compressors.cast",
    "compressors.blocks": "compressors.quantizers",
    "compressors.chosen": "compressors.selection",
    "compressors.integers": "compressors.quantizers",
    "compressors.kept": "compressors.error_feedback",
    "compressors.notes": "compressors.error_feedback",
    "compressors.quantisers": "compressors.quantizers",
    "compressors.talks": "compressors.exchange",
    "talking": "compressors.pipeline",
    "traffic": "compressors.stats",
    # data
    "datasets": "data.checks",
    "loops": "data.legacy_resume",
    "pace": "data.legacy_resume",
    "resume": "data.resume",
    "sequel": "data.legacy_resume",
    # executors
    "executors.arrivals": "executors.watchdog.arrivals",
    "executors.aware": "executors.devices.aware",
    "executors.blame": "executors.watchdog.blame",
    "executors.caller": "executors.engine.caller",
    "executors.clocks": "executors.watchdog.clocks",
    "executors.compare": "executors.engine.compare",
    "executors.control": "executors.engine.control",
    "executors.crossing": "executors.devices.crossing",
    "executors.cuda_ipc": "executors.devices.cuda_ipc",
    "executors.device": "executors.devices.device",
    "executors.device_folds": "executors.devices.device_folds",
    "executors.dtypes": "executors.runners.dtypes",
    "executors.engine.alone": "executors.engine.fast_path",
    "executors.engine.blocks": "executors.engine.all_to_all",
    "executors.engine.books": "executors.engine.call_log",
    "executors.engine.swapping": "executors.engine.call",
    "executors.folds": "executors.runners.folds",
    "executors.gates": "executors.devices.gates",
    "executors.lane": "executors.engine.lane",
    "executors.library": "executors.runners.library",
    "executors.links": "executors.engine.links",
    "executors.mapped": "executors.devices.mapped",
    "executors.native": "executors.runners.native",
    "executors.neighbours": "executors.watchdog.neighbours",
    "executors.node": "executors.runners.node",
    "executors.place": "executors.watchdog.place",
    "executors.plan": "executors.runners.plan",
    "executors.python": "executors.runners.python",
    "executors.questions": "executors.watchdog.remote_status",
    "executors.seat": "executors.engine.seat",
    "executors.spans": "executors.runners.spans",
    "executors.stages": "executors.runners.stages",
    "executors.staging": "executors.devices.staging",
    "executors.standstill": "executors.watchdog.deadlock",
    "executors.status": "executors.watchdog.status",
    "executors.tables": "executors.runners.tables",
    "executors.traced": "executors.engine.traced",
    "executors.underway": "executors.engine.underway",
    "executors.watch": "executors.watchdog",
    "executors.watch.questions": "executors.watchdog.remote_status",
    "executors.watch.standstill": "executors.watchdog.deadlock",
    "executors.windows": "executors.devices.windows",
    # gradients
    "buffers": "gradients.buffers",
    "gradients.attendance": "gradients.reducer_state",
    "gradients.flags": "gradients.reducer_state",
    "gradients.fusion": "gradients.bucket_assignment.fusion",
    "gradients.late": "gradients.reducer_state",
    "gradients.learning": "gradients.bucket_assignment.learning",
    "gradients.lent": "gradients.reducer_state",
    "gradients.places": "gradients.reducer_state",
    "gradients.prices": "gradients.bucket_assignment.prices",
    "gradients.remembered": "gradients.bucket_assignment.remembered",
    "gradients.standing": "gradients.reducer_state",
    "gradients.trials": "gradients.bucket_assignment.trials",
    "gradients.untouched": "gradients.reducer_state",
    "phases": "gradients.phases",
    # horovod
    "horovod.calls": "horovod.negotiation",
    "horovod.rounds": "horovod.negotiation",
    "horovod.sets": "horovod.process_sets",
    "horovod.verbs": "horovod.mpi_ops",
    # optim
    "agreement": "optim.consistency",
    "choices": "optim.options",
    "debts": "optim.method.residual_carryover",
    "drift": "optim.consistency",
    "hyperparameters": "optim.consistency",
    "joining": "optim.joining",
    "methods": "optim.method.strategy",
    "optim.accelerate_state": "optim.hooks.accelerate_state",
    "optim.compression_tuner": "optim.method.compression_tuner",
    "optim.ddp": "optim.hooks.ddp",
    "optim.ddp_hook": "optim.hooks.ddp_hook",
    "optim.discarded_gradients": "optim.hooks.discarded_gradients",
    "optim.fsdp": "optim.hooks.fsdp",
    "optim.fsdp_checkpoint": "optim.hooks.fsdp_checkpoint",
    "optim.fsdp_hook": "optim.hooks.fsdp_hook",
    "optim.fsdp_internals": "optim.hooks.fsdp_internals",
    "optim.method_state": "optim.method.method_state",
    "optim.model_average": "optim.method.model_average",
    "optim.registered": "optim.hooks.registered",
    "optim.residual_carryover": "optim.method.residual_carryover",
    "optim.strategy": "optim.method.strategy",
    "optimizer": "optim.optimizer",
    "updates": "optim.updates",
    "updates.clocks": "optim.updates.shardability",
    "updates.meetings": "optim.updates.shardability",
    "updates.proof": "optim.updates.shardability",
    "updates.proven": "optim.updates.checked",
    "updates.structure": "optim.updates.shardability",
    "worth": "optim.method.compression_tuner",
    # runtime
    "ending": "runtime.preemption.ending",
    "failing": "runtime.exit_hooks",
    "launch": "runtime.launch",
    "launcher.cause": "runtime.cause",
    "launcher.records": "runtime.records",
    "leaving": "runtime.exit_hooks",
    "leftovers": "runtime.cleanup",
    "mpi_runtime": "runtime.mpi_lifecycle",
    "outcome": "runtime.preemption.outcome",
    "progress": "runtime.progress",
    "relay": "runtime.pmi_proxy",
    "signals": "runtime.preemption.signals",
    "workers": "runtime.loader_workers",
    # synchronizers
    "companions": "synchronizers.inner.scheduler_sync",
    "synchronizers.apart": "synchronizers.local_steps.local_base",
    "synchronizers.averaging": "synchronizers.local_steps.averaging",
    "synchronizers.background": "synchronizers.asynchronous.background",
    "synchronizers.bsp": "synchronizers.transports.bsp",
    "synchronizers.clerk": "synchronizers.asynchronous.background",
    "synchronizers.coded": "synchronizers.transports.compressed",
    "synchronizers.compressed": "synchronizers.transports.compressed",
    "synchronizers.delayed_reduce": "synchronizers.asynchronous.delayed_reduce",
    "synchronizers.flights": "synchronizers.asynchronous.delayed_reduce",
    "synchronizers.gossip_mixing": "synchronizers.decentralized.gossip_mixing",
    "synchronizers.grad_scaler": "synchronizers.inner.grad_scaler",
    "synchronizers.graphs": "synchronizers.decentralized.topology",
    "synchronizers.halves": "synchronizers.transports.compressed",
    "synchronizers.inner_settings": "synchronizers.inner.inner_settings",
    "synchronizers.letters": "synchronizers.decentralized.gossip_mixing",
    "synchronizers.local_base": "synchronizers.local_steps.local_base",
    "synchronizers.master_weights": "synchronizers.inner.master_weights",
    "synchronizers.matcha": "synchronizers.decentralized.matcha",
    "synchronizers.mixing": "synchronizers.decentralized.gossip_mixing",
    "synchronizers.moments": "synchronizers.inner.optimizer_state",
    "synchronizers.optimizer_state": "synchronizers.inner.optimizer_state",
    "synchronizers.outer_momentum": "synchronizers.local_steps.outer_momentum",
    "synchronizers.own_model": "synchronizers.local_steps.local_base",
    "synchronizers.pace": "synchronizers.local_steps.averaging",
    "synchronizers.parameter_server": "synchronizers.asynchronous.parameter_server",
    "synchronizers.rank_status": "synchronizers.local_steps.rank_status",
    "synchronizers.rates": "synchronizers.inner.optimizer_state",
    "synchronizers.register": "synchronizers.local_steps.rank_status",
    "synchronizers.replica": "synchronizers.local_steps.replica",
    "synchronizers.scaled": "synchronizers.inner.grad_scaler",
    "synchronizers.scheduler_sync": "synchronizers.inner.scheduler_sync",
    "synchronizers.servers": "synchronizers.asynchronous.parameter_server",
    "synchronizers.shards": "synchronizers.local_steps.shards",
    "synchronizers.topology": "synchronizers.decentralized.topology",
    "synchronizers.update_buffer": "synchronizers.asynchronous.update_buffer",
    # utils
    "compiler": "utils.compiler",
    "filesystem": "utils.filesystem",
    "fused": "utils.flatten",
    "installed": "utils.resources",
    "lookups": "utils.filesystem",
    "memfile": "utils.memfile",
    "private": "utils.torch_compat",
    "rdma": "utils.rdma",
    "textfile": "utils.textfile",
}

# Released module: "Old=New" for each renamed definition; "Old=module:New" if it is elsewhere.
RENAMED = {
    # backend
    "backend.barriers": "PAUSE=POLL_SECONDS",
    "backend.doors": "Mpi=ProcessGroupMPI open_all=register_backend",
    "backend.group": "PLAIN=FAST_OPS QUICK=FAST_DTYPES TABLE=METHODS",
    "backend.lengths": "divide=copy_chunks memory=mpi_buffer one=single rows=row_bounds "
    "short=dtype_name",
    "backend.members": "A_GROUP=BARRIERS_PER_GROUP Circle=RankSet MOST=MAX_REUSABLE "
    "Roll=BarrierState begin=open_world circle_of=acquire_subset "
    "whole=get_world",
    "backend.messages": "PATIENCE=DRAIN_SECONDS PAUSE=POLL_SECONDS PIECE=CHUNK_BYTES "
    "Pieces=ChunkedWork Post=P2PChannel Received=AnySourceWork",
    "backend.moved": "KINDS=MPI_TYPES",
    "backend.records": "Shown=ProfiledWork recorded=profiled",
    "backend.reductions": "BITS=BITWISE WORDS=OP_NAMES movable=as_supported",
    "backend.way": "Way=Context",
    "backend.works": "Act=AsyncWork Done=CompletedWork Failed=FailedTensor "
    "Follower=CallbackThread follow=schedule together=combine_works",
    # checkpoint
    "checkpoint.contents.hyperparameters": "UNKNOWN=UNRECORDED",
    "checkpoint.experiment": "NOT_OPTIONS=checkpoint.settings:NOT_OPTIONS "
    "SHOWN=checkpoint.settings:SHOWN",
    "checkpoint.snapshots": "Snapshots=checkpoint.snapshots.snapshots:Snapshots "
    "is_failure=checkpoint.snapshots.snapshots:is_failure",
    "checkpoint.writing.gather": "TAG=checkpoint.writing.transfers:TAG",
    # comm
    "alone": "communicator_or_alone=comm.ranks:find",
    "comm.alone": "communicator_or_alone=comm.ranks:find",
    "comm.process_group": "OPS=comm.group_channel:OPS Sizes=comm.group_channel:Sizes "
    "Work=comm.group_channel:Work",
    # cli
    "advise.apart": "Round=SyncSchedule averaged=averaging_seconds mixed=gossip_seconds",
    "advise.choice": "PLAIN=BASELINE USUAL=REFERENCE_SPEEDS arguments=as_arguments "
    "rows=predict_rows",
    "advise.cores": "Arrival=Transfer LEAST=EPSILON shared=share_cores",
    "advise.exchange": "exchange=exchange_for",
    "advise.known": "CARRY=CPU_PER_BYTE COPIED=COPY_SHARE COPY=COPY_RATE Known=Method "
    "POLLS=POLLING_LOAD START=CPU_PER_MESSAGE of=combined parts=part_names",
    "advise.main": "UNEQUAL=STRAGGLER_METHODS across=scaling_table checked=resolve head=heading "
    "table=detail_table",
    "advise.network": "ENOUGH=UNLIMITED Ranks=Cluster given=parse_links ranks=make_cluster",
    "advise.overlap": "Processor=Encoder step=pipelined_seconds",
    "advise.rehearsal": "BUCKET=BUCKET_BYTES EVERY=PERIOD FIRST=WARMUP MOST=SAMPLE_BYTES "
    "Rehearsal=DryRun Still=NoOpOptimizer",
    "advise.speeds": "COPIED=COPY_BYTES MEETING=PERIODIC USUAL=REFERENCE given=parse_speeds "
    "here=measure_speeds",
    "advise.steps": "DRAWN=RANDOM_EXCHANGES Moved=ModelTransfer plain=dense_step step=method_step",
    "advise.traced": "PACKED=COMPRESSOR_CHANNEL PIECE=MIN_LAYER_BYTES PIECES=LAYERS "
    "Seen=TracedStep profile=from_trace",
    "advise.unequal": "slowed=slow_down step=with_straggler",
    "bench.codes": "LATE=STEP measured=measure talked=time_exchange",
    "bench.main": "in_ranks=cli.launcher.ranks:in_ranks",
    "bench.options": "UNITS=cli.common.args:UNITS listed=cli.common.args:split_commas "
    "names=parse_names nbytes=cli.common.args:parse_size sizes=parse_sizes "
    "Parser=cli.common.args:Parser",
    "bench.pauses": "expected=expected_seconds late=with_pauses read=parse_pauses "
    "seconds_of=makespan told=describe",
    "bench.report": "size=format_size",
    "compare.across": "Found=RunsBySize tables=result_tables times=time_tables",
    "compare.alike": "Alike=SharedOptimizer Common=SharedUpdate",
    "compare.clocked": "profile=get_profile seconds=predict",
    "compare.crew": "Asked=RunSpec Crew=TrainingPool EVERY=PROGRESS_SECONDS WORTH=MIN_WORK "
    "alone=init_worker prepare=configure_process size=work_of",
    "compare.grid": "TIMES=WORST_RATIO WORSE=WORST_ACCURACY_DROP colour=score draw=draw_heat_map "
    "right=mean_accuracy table=draw_panel",
    "compare.main": "Found=Results asked=run_spec line=format_row made=make_task on=compare_at",
    "compare.options": "parsed=parse parser=make_parser",
    "compare.picture": "APART=LABEL_GAP FEW=COLORS SHOWN=SKIPPED SMOOTH=SMOOTHING "
    "curve=smoothed_loss draw=draw_curves limits=y_range logarithmic=set_log_x panel=draw_lines",
    "compare.runs": "Runs=RunCache key=cache_key",
    "compare.sooner": "LONGER=STEP_FACTORS links=parse_seconds until=train_until",
    "compare.text_task": "example=load_example",
    "compare.trained": "PATIENCE=TIMEOUT lesson=train_rank trained=train_ranks",
    "describe.measure": "Step=StepTimes WARM=WARMUP Watch=Profiler",
    "describe.sheet": "NOTE=COMMENT notes=comments",
    "doctor_ranks.transports": "ENCLOSING_JOB=cli.doctor.nested_launch:ENCLOSING_JOB "
    "MAX_PLACEMENTS=cli.doctor.nested_launch:MAX_PLACEMENTS "
    "placements=cli.doctor.nested_launch:placements",
    "reports.curve": "STEEP=LOG_RATIO",
    "reports.report": "time_of_steps=cli.reports.step_table:describe",
    # comm
    "chooser": "Chooser=AlgorithmSelector",
    "differentiable": "barred=non_differentiable follows=needs_grad",
    "tracked": "through=autograd_for",
    "meeting": "Entry=Collective Meeting=Rendezvous",
    "together": "Lane=Channel SECONDS=TIMEOUT Wishless=UntimedControl Words=ControlChannel",
    "turns": "Call=TurnEvent Turns=TurnQueue shut=held_lock",
    # compressors
    "compressors": "Ask=Request Run=Segment Seat=compressors.compat:Seat Talk=ExchangeSteps "
    "Kept=ResidualBuffer Notes=CompressorState all_of=list_compressors codes=assign_compressors "
    "made=make_compressor Named=ByName",
    "compressors.auto": "used=is_active",
    "compressors.blocks": "halved=pairwise_sum in_blocks=to_blocks",
    "compressors.chosen": "Named=ByName all_of=list_compressors codes=assign_compressors "
    "given=resolve_option phases=max_phases usual=dominant_compressor",
    "compressors.dgc": "FIRST=INITIAL_SHARE",
    "compressors.gtop_k": "Chosen=Selection",
    "compressors.kept": "Kept=ResidualBuffer TURN=STEPS_KEY",
    "compressors.native": "drawn=random_words fitting=library_for place=address summed=call_rows",
    "compressors.notes": "Notes=CompressorState",
    "compressors.protocol": "Ask=Request Run=Segment Seat=compressors.compat:Seat "
    "Talk=ExchangeSteps",
    "compressors.talks": "WIDE=ACCUMULATION_DTYPES answer=mean_compressor pieces=chunk_bounds "
    "scattered=reduce_scatter shorter=break_even_bytes spread=all_gather",
    "compressors.threshold": "above=indices_above",
    "talking": "Talked=ExchangeWork Talks=Pipeline",
    # data
    "data": "Pass=data.legacy_resume:EpochIterator",
    "loops": "For=ForLoop Pass=EpochIterator PASSED_ON=FETCHING",
    "pace": "Pace=SchedulerTracker",
    # executors
    "executors.place": "FOREIGN=utils.user_code:LIBRARIES PACKAGE=utils.user_code:PACKAGE "
    "is_foreign=is_library",
    "executors.watch.place": "FOREIGN=utils.user_code:LIBRARIES PACKAGE=utils.user_code:PACKAGE "
    "is_foreign=is_library",
    "executors.questions": "ANSWER=REPLY_TAG ASKED=MAX_PEERS QUESTION=REQUEST_TAG "
    "Questions=RemoteStatus",
    "executors.standstill": "EVEN=UNEVEN_HINT Standstill=DeadlockDetector TRAINING=TRAINING_CALLS "
    "error=make_error odd_one=find_culprit standing=find_deadlock state=fingerprint "
    "where=describe_call",
    "executors.watch.watch": "ASK_EVERY=executors.watchdog.monitor:TAKEOVER "
    "COPY_EVERY=executors.watchdog.monitor:COPY_EVERY MUTE=executors.watchdog.analysis:MUTE "
    "ASKED=executors.watchdog.remote_status:MAX_PEERS",
    "executors.watch.questions": "ANSWER=REPLY_TAG ASKED=MAX_PEERS QUESTION=REQUEST_TAG "
    "Questions=RemoteStatus",
    "executors.watch.standstill": "EVEN=UNEVEN_HINT Standstill=DeadlockDetector "
    "TRAINING=TRAINING_CALLS error=make_error odd_one=find_culprit standing=find_deadlock "
    "state=fingerprint where=describe_call",
    "collectives.all_to_all": "ARRIVING=RECEIVES LEAVING=SENDS",
    "executors.engine.alone": "again=make_shortcut begun=adopt_started do=run_inline enter=enqueue "
    "go_on=wait_resting look=poll_resting lose=fail_submit rouse=activate",
    "executors.engine.blocks": "LEAST=MIN_BLOCK MOST=MAX_RANKS even=equal_blocks "
    "pays=beats_library",
    "executors.engine.books": "Books=CallLog LAST=HISTORY",
    "executors.engine.swapping": "start=start_swap",
    "executors.runners.prepared": "Call=NativeCall",
    # gradients
    "gradients.attendance": "Attendance=JoinState",
    "gradients.flags": "length=count_flags read=read_flags write=write_flags",
    "gradients.late": "Late=LateGrads",
    "gradients.lent": "Lent=AliasTracker",
    "gradients.places": "Places=BufferLayout",
    "gradients.standing": "GRAPH=CREATE_GRAPH_WARNING Standing=GradState",
    "gradients.untouched": "Untouched=ChangeTracker",
    # horovod
    "horovod.optimizer": "AT_ONCE=FUSION_BYTES Distributed=DistributedMixin "
    "Exchange=GradientReducer",
    "horovod.rounds": "Rounds=Negotiator",
    "horovod.state": "tensors_of=horovod.optimizer:trainable_params",
    # optim
    "updates.clocks": "ahead=advance_counters",
    "updates.meetings": "Meetings=OpTracer RandomNumbers=RandomOp",
    "updates.proof": "AHEAD=COUNTER_TARGETS CUT=SPLIT_AT HUGE=MAX_NUMEL LARGE=TRIAL_BUDGET "
    "LOOK=STEPS_PER_TARGET SMALL=PREFERRED_NUMEL Unproven=NotShardable choose=choose_params "
    "example=make_example prove=run_trial",
    "updates.proven": "Proven=CheckedUpdate REHEARSAL=FIRST_TRIAL_STEPS REPEAT=LATER_TRIAL_STEPS",
    "updates.structure": "meet=any_aliased objection=static_objection places_of=addresses",
    "agreement": "Agreement=ConsistencyCheck",
    "choices": "checked=check_options",
    "debts": "Debts=ResidualCarryover NOTHING=APPLIED Rest=Unused WORDS=DESCRIPTIONS "
    "parted=split_state told=describe_unused",
    "drift": "Drift=DriftCheck EVERY=DRIFT_INTERVAL FAR=DRIFT_TOLERANCE",
    "hyperparameters": "Also=CombinedChecksum Told=Checksum",
    "methods": "Method=Strategy RESIDUALS=optim.method.method_state:RESIDUALS",
    "worth": "AFTER=BENCHMARK_STEP GAIN=MIN_SPEEDUP SETTLED=WARMUP_STEPS TURN=TRIAL_STEPS "
    "TURNS=TRIALS Tried=CompressionTuner Worth=CompressionBenchmark",
    # runtime
    "relay": "LONGEST=MAX_REQUEST PARTS=SPLIT_PREFIX",
    "workers": "UNSENT=PICKLING_ERRORS",
    "failing": "AGAIN=UNGUARDED_EXIT_CODE GUARD=MAIN_GUARD_HINT",
    "launcher.job": "PR_SET_PDEATHSIG=cli.launcher.tree:PR_SET_PDEATHSIG",
    "leaving": "apart=thread_as_rank at_end=on_shutdown leave=run_shutdown_hooks",
    "leftovers": "note=record",
    # synchronizers
    "synchronizers.apart": "Apart=LocalRounds Way=LocalMethod LONG=LONG_ROUND "
    "NOTICE=NOTICE_SECONDS",
    "synchronizers.asp": "Served=AsyncUpdates SOON=SEND_AFTER correct=compensate_delay "
    "share=update_weight",
    "synchronizers.averaging": "Plain=OuterUpdate Rule=OuterUpdate Share=Fragment "
    "norm=utils.flatten:norm",
    "synchronizers.backup": "BEHIND=MAX_LAG Mean=PendingStep Partial=PartialAllReduce "
    "SLOW=LATE_LIMIT",
    "synchronizers.checks": "between=in_range number=integer one_place=single_replica "
    "takes_one_gradient=dense_optimizer",
    "synchronizers.clerk": "Clerk=BackgroundThread FIRST=PAUSE_FRACTION LATEST=MAX_POLL "
    "LONGEST=MAX_PAUSE MEETS=WAITING NEXT=POLL_FRACTION ROUND=ROUND_STEPS SOONEST=MIN_POLL "
    "Said=Report TRAINS=TRAINING training=training_ranks",
    "synchronizers.cocod": "Added=OverlapUpdate",
    "synchronizers.coded": "Coded=CompressedTransport PROBED=PROBE_STEP tensors_of=tensor_bounds "
    "ENOUGH=compressors.error_feedback:WARN_SCORE FIRST=compressors.error_feedback:CHECK_STEPS "
    "EVERY=compressors.error_feedback:EARLY_CHECK_STEPS",
    "synchronizers.delayed_reduce": "synchronize_devices="
    "synchronizers.local_steps.replica:synchronize_devices",
    "synchronizers.diloco": "Outer=OuterSGD",
    "synchronizers.easgd": "Spring=ElasticUpdate",
    "synchronizers.flights": "Flight=ReduceBuffer Flights=ReduceQueue ROUND=ROUND_STEPS "
    "check_one_at_a_time=check_no_feedback evaluated=run_closure load=fill_gradients "
    "finish=synchronizers.local_steps.replica:synchronize_devices",
    "synchronizers.graphs": "TURNS=RANDOM_SAMPLES Turn=Matching balances=imbalances "
    "given=from_links matrix=mixing_matrix shrinking=mixing_rate turns=matchings",
    "synchronizers.halves": "Halves=ChunkGather UNEVEN=MAX_IMBALANCE code_of=chunk_compressor",
    "synchronizers.letters": "Letter=Message code_of=useful_compressor lost=relative_error "
    "read=add_decoded written=encode_difference",
    "synchronizers.mixing": "APART=ASYNC_ROUND_STEPS FEW=LOSSY_CONSENSUS GROWN=UNFREEZE "
    "LOSES=LOSSY_ERROR Mixing=GossipMixing ROUND=ROUND_EXCHANGES WORD=BARRIER",
    "synchronizers.moments": "level=average_tensors level_state=average_optimizer_state",
    "synchronizers.own_model": "OwnModel=UnsyncedWarning",
    "synchronizers.pace": "PROBES=TIMING_ROUNDS Pace=Period by_loss=period_from_loss "
    "by_time=period_from_timing",
    "synchronizers.rates": "Asked=UserOptions stepping=override_hyperparameters "
    "take_over=sync_schedulers told=get_hyperparameters",
    "synchronizers.register": "NOTHING=IDLE OTHER=EXCHANGE ROUND=END_ROUND Register=StatusExchange "
    "Row=RankStatus event_of=next_event parted=partly_finished",
    "synchronizers.replica": "PIECE=utils.flatten:NORM_CHUNK dealt=partition trained=trainable "
    "CACHE_CHUNK=synchronizers.local_steps.kernels:CACHE_CHUNK",
    "synchronizers.scaled": "Scales=LossScale",
    "synchronizers.servers": "Servers=ParameterServers chosen=choose_servers cuts=shard_bounds",
    "synchronizers.ssp": "Bounded=BoundedStaleness",
    "synchronizers.stale": "Delayed=DelayedGradients",
    # shared_run
    "shared_run.learner": "KEY=checkpoint.format.layout:RUN_RECORD",
    "shared_run.run": "LOOP=shared_run.rounds:LOOP "
    "MAX_BATCHES_PER_STEP=shared_run.rounds:MAX_BATCHES_PER_STEP",
    # transformers
    "transformers.resume": "DATA_ARGUMENTS=transformers.run_settings:DATA_ARGUMENTS "
    "OPTIMIZER_ARGUMENTS=transformers.run_settings:OPTIMIZER_ARGUMENTS "
    "OTHER_ARGUMENTS=transformers.run_settings:OTHER_ARGUMENTS "
    "SET_BY_TRAINER=transformers.run_settings:SET_BY_TRAINER "
    "TRAINING_ARGUMENTS=transformers.run_settings:TRAINING_ARGUMENTS",
    # utils
    "utils.torch_compat": "ATTRIBUTES=utils.private_names:FEATURES",
    "lookups": "EVERY=REFRESH_SECONDS Lookups=LookupCache",
    "fused": "parts=buckets",
    "private": "current_task=current_graph_task_id at_end_of_backward=queue_callback "
    "users_of=storage_use_count storage_at=storage_from_pointer "
    "without_functions=disable_torch_function no_function=disabled_torch_function "
    "without_memory=wrapper_subclass refuse_address=forbid_data_ptr "
    "compiler_of_frames=eval_frame_callback uncompiled=disable_dynamo "
    "leave_alone=skip_code leave_all_alone=skip_methods profiling=profiler_enabled "
    "saving=called_from_checkpoint record=begin_record ATTRIBUTES=utils.private_names:FEATURES",
}

# Module, by its name today: "Old=New" for classes. They apply under all its released names.
CLASSES = {
    "backend.process_group": "Group=RankSetGroup",
    "checkpoint.snapshots.blocks": "Blocks=BlockIndex",
    "checkpoint.snapshots.snapshot_load": "Copy=NodeFile",
    "cli.advise.ranking": "Row=Prediction",
    "cli.bench.finetune_loop": "Result=LoopResult",
    "cli.bench.hsdp": "Run=WarmModel",
    "cli.common.optimizers": "Entry=OptimizerSpec",
    "cli.compare.methods": "Method=Variant",
    "cli.doctor.transports": "Result=TrialResult",
    "cli.launcher.layout": "Layout=NodeLayout Request=NodeRequest",
    "cli.launcher.remote": "Step=JobStep",
    "cli.launcher.stage_env.archive": "Member=FileEntry",
    "cli.perfmodel.csv_reader": "Row=CsvRow",
    "cli.perfmodel.event_clock": "Message=MessageCost",
    "cli.perfmodel.step_model": "Period=SyncSchedule",
    "cli.reports.summary": "Summary=RunSummary",
    "compressors.fast_sgd": "Layout=MessageSizes",
    "compressors.pipeline": "Phase=CommPhase",
    "data.hdf5_files": "Layout=FileLayout",
    "data.staging": "Copy=LocalCopy",
    "data.weights": "Weights=SampleWeights",
    "executors.engine.all_to_all": "Blocks=RankBlocks",
    "horovod.negotiation": "Request=OpRequest",
    "lightning.averaging": "Averaging=AveragingScope",
    "lightning.position": "Position=LoopPosition",
    "optim.coordinator": "Replica=ModelTensors",
    "optim.updates.shardability": "Traits=UpdateTraits",
    "runtime.preemption.requests": "Request=StopRequest",
    "utils.rdma": "Traffic=NodeTraffic",
}

_FORMER = {new: old for old, new in MOVED.items()}


def resolve(name: str) -> str:
    """Return the current name of a module, which is `name` unless it has moved."""
    parent, _, child = name.rpartition(".")
    path = f"{resolve(parent)}.{child}" if parent else child
    return MOVED.get(name) or MOVED.get(_released_name(path), path)


def moved_module(package: str, name: str) -> ModuleType:
    """Serve as `__getattr__` of a package, whose modules were its attributes before they moved."""
    if f"{package}.{name}".partition(".")[2] not in MOVED:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")


def _released_name(name: str) -> str:
    """Undo the move of the parent: `from mpitrain.old import x` asks for `mpitrain.new.x`."""
    parent, _, child = name.rpartition(".")
    return f"{_FORMER[parent]}.{child}" if parent in _FORMER else name


def _pairs(row: str) -> dict[str, str]:
    return dict(pair.split("=") for pair in row.split())


def _find_attribute(released: str, name: str) -> Any:
    """Serve as `__getattr__` of a module of RENAMED."""
    renamed = _pairs(RENAMED[released])
    home, _, attribute = renamed.get(name, name).rpartition(":")
    module = importlib.import_module(f"mpitrain.{home or resolve(released)}")
    if name == "__all__":  # for `import *`
        public = [each for each in vars(module) if not each.startswith("_")]
        return [*vars(module).get("__all__", public), *renamed]
    if attribute not in vars(module):
        raise AttributeError(f"module 'mpitrain.{released}' has no attribute {name!r}")
    return vars(module)[attribute]


class _RenamingLoader(SourceFileLoader):
    """Loads a module that has renamed some definitions."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        name = self.name.partition(".")[2]
        for old, new in _pairs(CLASSES.get(name, "")).items():
            vars(module)[old] = vars(module)[new]
        if (released := _released_name(name)) not in RENAMED:
            return
        vars(module)["__getattr__"] = partial(_find_attribute, released)
        if "__all__" in vars(module):
            vars(module)["__all__"] = _find_attribute(released, "__all__")


class _Finder:
    """Imports a moved module under its old name, without running it a second time."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != "mpitrain" or not name:
            return None
        if resolve(name) != name:
            spec = self._current_spec(fullname)
            return spec and ModuleSpec(
                fullname,
                self,  # type: ignore[arg-type]
                origin=spec.origin,
                is_package=spec.submodule_search_locations is not None,
            )
        has_old_names = name in CLASSES or _released_name(name) in RENAMED
        spec = PathFinder.find_spec(fullname, path) if has_old_names else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _RenamingLoader(fullname, spec.loader.path)
        return spec

    def _current_spec(self, fullname: str) -> Any:
        return importlib.util.find_spec(f"mpitrain.{resolve(fullname.partition('.')[2])}")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, alias: ModuleType) -> None:
        name = alias.__name__.partition(".")[2]
        module = importlib.import_module(f"mpitrain.{resolve(name)}")
        released = _released_name(name)
        if released in MOVED and released in RENAMED:  # merged modules may share an old name
            vars(alias)["__getattr__"] = partial(_find_attribute, released)
        else:
            sys.modules[alias.__name__] = module

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m` runs."""
        spec = self._current_spec(fullname)
        return spec.loader.get_code(spec.name)


def renamed_arguments(**new_names: str) -> Callable[[Function], Function]:
    """Let a function accept the old names of its arguments, given as old="new"."""

    def decorate(function: Function) -> Function:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **{new_names.get(key, key): kwargs[key] for key in kwargs})

        return cast(Function, call)

    return decorate


talk_keywords = renamed_arguments(code="codec", left="residual", runs="segments", seat="ctx")


class _Alias:
    """Another name for an attribute of a class or of its instances."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            return getattr(owner, self._name, self)
        return getattr(instance, self._name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._name, value)


def renamed_members(row: str) -> Callable[[Function], Function]:
    """Let a class keep the old names of its methods and attributes, given as "old=new ..."."""

    def decorate(cls: Function) -> Function:
        for old, new in _pairs(row).items():
            member = vars(cls).get(new)
            setattr(cls, old, member if callable(member) else _Alias(new))
        return cls

    return decorate


def install() -> None:
    """Put the finder first; otherwise the modules of a moved package would be loaded twice."""
    sys.meta_path.insert(0, _Finder())
