"""Adds a compressor or a synchronizer between the replicas of an FSDP2 model.

The ranks that hold the same shard run the method among themselves, on plain parameters that share
the memory of their shards. The constructor of `FSDPState` has the steps of the registration.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from mpitrain import compressors, synchronizers
from mpitrain.comm.comparison import check_equal, differing_names
from mpitrain.comm.metered import metered
from mpitrain.comm.process_group import comm_of
from mpitrain.comm.replicas import broadcast_named
from mpitrain.compressors.stats import Meter
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.optim.hooks.arguments import Arguments, Parameters, check_arguments, compare_arguments
from mpitrain.optim.hooks.fsdp_checkpoint import ShardFormat
from mpitrain.optim.hooks.fsdp_hook import ShardReducer
from mpitrain.optim.hooks.fsdp_internals import checked_units
from mpitrain.optim.hooks.fsdp_mesh import ShardComm, check_copies, replica_group
from mpitrain.optim.hooks.missing_scaler import all_finite
from mpitrain.optim.hooks.parallel_model import ParallelModel
from mpitrain.optim.hooks.registered import RegisteredState
from mpitrain.optim.hooks.step_hooks import StepHooks
from mpitrain.optim.method.method import Method
from mpitrain.optim.method.method_weights import MethodWeights
from mpitrain.synchronizers.checks import within_job
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import fsdp_modules, is_dtensor, reshard, shard_of
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import has_known_step, state_holders
from mpitrain.utils.refusals import refuse
from mpitrain.utils.subclasses import drop_caches, is_wrapper
from mpitrain.utils.torch_compat import RECOMPUTED_PREFIX, Unit, count_hooks

LOG = get_logger(__name__)
MIXES_REPLICAS = (
    "which on a 2-D mesh mixes the replicas in local steps: use "
    "fully_shard(module, mesh=mesh['shard']) and replicas=mesh.get_group('replicate')"
)


class FSDPState(RegisteredState):
    """The state of an FSDP2 model's compressor and synchronizer, with the methods of `DDPState`.

    `register_compression` and `register_synchronizer` create it from their model, optimizer,
    compressor, synchronizer, scaler, replicas and buffers.

    Gradients: Their exchange overlaps FSDP2's own collectives. Replicas may use different
    parameters, and a missing gradient counts as zero. The replicas agree on that in one small
    all-reduce per backward. A bucket that is not used in every step is sent late. A unit that runs
    twice in one backward is sent twice, which "sign" and "dgc" refuse.

    A 1-D mesh: The method replaces a hook of `set_all_reduce_hook`. `close()` installs a hook that
    averages dense gradients between the replicas.

    Checkpoints: On another mesh, or under DDP, the low-rank factors of "power_sgd" start anew.

    Pipelines: Gradients are sent after this rank's last backward of a step. Each pattern in a dict
    of compressors must match a parameter of this rank. `Checkpoints` takes several stages as a
    `ModuleList`. With torch's checkpoints, each pipeline rank saves `stateful()` under its own key.
    To load into other stages, use one key for all ranks instead. That needs distinct parameter
    names in all stages, and loses the factors of "power_sgd".

    Float8: A scale from torchao's `precompute_float8_dynamic_scale_for_fsdp` fits one replica only.
    So `synchronize()`, `averaged_model()`, saves and loads drop it, and the next forward computes
    it anew.

    Attributes:
        comm: The ranks that hold the same shard, one of each replica.
    """

    def __init__(
        self,
        model: torch.nn.Module | list[torch.nn.Module],
        *,
        optimizer: Any,
        compressor: Any,
        synchronizer: Any,
        scaler: Any,
        replicas: Any,
        buffers: str = "local",
    ) -> None:
        # Check the model and the arguments on this rank.
        stages = model if isinstance(model, list) else []
        root = torch.nn.ModuleList(model) if isinstance(model, list) else model
        reshard(root)
        dtensors = _named_dtensors(root, is_list=bool(stages))
        _check_parameters(dtensors)
        arguments = check_arguments(dtensors, optimizer, compressor, synchronizer, scaler)
        options = arguments.options
        options["buffers"] = check_choice("buffers", buffers, ("local", "mean", "broadcast"))
        _check_supported(options["compressor"], options["synchronizer"])
        units = checked_units(fsdp_modules(root))
        _check_managed(dtensors, units)

        # Find the ranks with the same shard, and those with the other shards of this replica.
        group = _find_replicas(units, replicas, arguments)
        shard_comm = ShardComm(units)
        trained = dict(zip(arguments.names, arguments.params, strict=True))
        state_format = ShardFormat(dtensors, trained, shard_comm, group)
        compare_arguments(arguments, shard_comm)

        # Give the replicas equal shards.
        shards = _plain_shards(dtensors)
        comm = _comm_of_replicas(group)
        check_copies(trained, options["compressor"], comm, shard_comm)
        meter = Meter(comm.size, comm.nodes, comm.rank)
        _equalize_replicas(dtensors, shards, state_format.place, metered(comm, meter))

        # Set up the method on these shards, and connect it to the training loop.
        params = [shards[name] for name in arguments.names]
        hooks = StepHooks(
            arguments=arguments,
            model=_ShardedModel(root, units, arguments, dtensors, shards, shard_comm),
            comm=comm,
            weights=MethodWeights(root, arguments.names, params, shards, dtensors, shard_comm.sum),
            state_format=state_format,
            meter=meter,
            warns=shard_comm.rank == 0,  # one rank of the replica warns for all
        )
        if stages:  # the list itself is never called
            hooks.method.watch_model(stages[0], "state")
        super().__init__(hooks)


class _ShardedModel(ParallelModel):
    """Connects a method to FSDP2. `shards` are the plain parameters for `dtensors`."""

    def __init__(
        self,
        root: torch.nn.Module,
        units: Sequence[Unit],
        arguments: Arguments,
        dtensors: Parameters,
        shards: Parameters,
        shard_comm: ShardComm,
    ) -> None:
        self.owns_buffers = arguments.options["buffers"] != "local"
        self._root = root
        self._units = units
        self._trained = arguments.params
        self._dtensors = dtensors
        self._shards = shards
        self._shard_comm = shard_comm

    def hook_backward(
        self, method: Method, begin: Callable[[], None], finish: Callable[[list[Tensor]], None]
    ) -> ShardReducer:
        """The reducer replaces FSDP2's all-reduce between the replicas."""
        return ShardReducer(
            units=self._units,
            roots=_outermost_modules(self._root),
            params=self._trained,
            method=method,
            begin=begin,
            finish=finish,
        )

    def finite_on_all_ranks(self, gradients: list[Tensor]) -> bool:
        finite = torch.tensor([float(all_finite(gradients))], device="cpu")
        return bool(self._shard_comm.minimum(finite))

    def worth_keeping(self, gradients: list[Tensor]) -> list[Tensor]:
        """Keep no more memory than that of the first layer, to which an overflow spreads."""
        return gradients[:1]

    def follow_parameters(self) -> None:
        """FSDP2 may move a shard to pad it, and the program may freeze a parameter."""
        for name, param in self._dtensors.items():
            shard = shard_of(param)
            if not is_wrapper(shard) and shard.data_ptr() != self._shards[name].data_ptr():
                self._shards[name].data = shard
            self._shards[name].requires_grad = param.requires_grad

    def expose_weights(self) -> None:
        reshard(self._root)  # or the next forward would use parameters that were gathered before
        self.follow_parameters()
        for param in self._dtensors.values():  # a precomputed float8 scale fits only this replica
            drop_caches(param)

    def before_synchronizing(self, method: Method) -> None:
        if self.owns_buffers:  # the program may have updated them after the round's last step
            with method.model_average.on_replica():
                if method.model_average.buffers_differ():
                    method.communication.buffers.synchronize()


def _find_replicas(units: Sequence[Unit], replicas: Any, arguments: Arguments) -> Any:
    """Return the process group of the ranks with the same shard, one of each replica."""
    group = replica_group(units, replicas)
    mesh_spans_replicas = replicas is None and group.size() > 1
    if mesh_spans_replicas and arguments.options["synchronizer"] is not None:
        _check_local_step(arguments.optimizer)
    return group


def _equalize_replicas(
    dtensors: Parameters, shards: Parameters, place: Sequence[int], comm: Any
) -> None:
    """Start from the weights of the first replica, as DDP does."""
    facts = [("the shard", "{} of {}".format(*place))]
    for name, param in dtensors.items():
        form = f"{tuple(param.shape)} of {param.dtype}, requires_grad={param.requires_grad}"
        facts.append((f"parameter {name!r}", form))
    remedy = "; a group of replicas has the ranks with the same shard of one model"
    check_equal(facts, comm, remedy)
    digests = {name: sketch_digest(shard) for name, shard in shards.items()}
    names = differing_names(digests, comm)
    broadcast_named([(name, shards[name]) for name in names], comm, 0)


def _named_dtensors(model: torch.nn.Module, is_list: bool) -> Parameters:
    """The stages of a list keep their own names, those in the whole model, unless these repeat."""
    named = ((name, param) for name, param in model.named_parameters() if is_dtensor(param))
    params = {name.replace(RECOMPUTED_PREFIX, ""): param for name, param in named}
    in_stage = {name.partition(".")[2]: param for name, param in params.items()}
    return in_stage if is_list and len(in_stage) == len(params) else params


def _plain_shards(dtensors: Parameters) -> Parameters:
    """Return plain parameters that share the memory of this rank's shards."""
    return {
        name: torch.nn.Parameter(shard_of(param).detach(), param.requires_grad)
        for name, param in dtensors.items()
    }


def _comm_of_replicas(group: Any) -> Any:
    """Our backend's own channels advance by polling, so that backward never waits for the link."""
    return group.rank_set.comm if hasattr(group, "rank_set") else comm_of(group)


def _outermost_modules(model: torch.nn.Module) -> dict[Any, Any]:
    """Map each FSDP2 module to the outermost one around it, which may be the module itself."""
    inner_first = reversed(fsdp_modules(model))
    return {module: outer for outer in inner_first for module in fsdp_modules(outer)}


def _check_parameters(params: dict[str, Any]) -> None:
    if not any(param.requires_grad for param in params.values()):
        raise UsageError("FSDP2 shards no trainable parameter: unfreeze first, or add no method")
    for name, param in params.items():
        if shard_of(param).is_meta:
            raise UsageError(f"parameter {name!r} is on the meta device: call to_empty() first")
        if count_hooks(param):
            raise UsageError(
                f"parameter {name!r} has a post-accumulate-grad hook, which would not get averaged "
                "gradients: remove it, or if the model has a method already, close() that"
            )


def _check_managed(params: Parameters, units: Sequence[Unit]) -> None:
    managed = {id(param) for unit in units for param in unit.params}
    if names := [name for name, param in params.items() if id(param) not in managed]:
        raise UsageError(
            f"parameter {names[0]!r} is a DTensor of no fully_shard module in this model: pass the "
            "root module, and tie or replace weights before you call fully_shard"
        )


def _check_local_step(optimizer: Any) -> None:
    """DTensor takes the replicas for equal, and may divide a matrix product between them."""
    for each in state_holders(optimizer):
        name = type(each).__name__
        if isinstance(each, torch.optim.Muon):
            refuse("divided_optimizer", f"{name} multiplies matrices, {MIXES_REPLICAS}")
        elif not has_known_step(each):
            LOG.info("it is unknown whether %s multiplies matrices, %s", name, MIXES_REPLICAS)


def _check_supported(compressor: Any, synchronizer: Any) -> None:
    within_job(synchronizer, "FSDP2")
    for codec in compressors.list_compressors(compressor):
        if not compressors.traits_of(codec).supports_shards:
            raise UsageError(f"compressor={codec!r} needs whole tensors: with FSDP2 choose 'int8'")
    if not synchronizers.traits_of(synchronizer).supports_shards:
        raise UsageError(
            f"synchronizer={synchronizer!r} cannot run on each shard by itself: with FSDP2 leave "
            "out between, waits, waiting and loss, or choose 'diloco'"
        )
