"""Adds a compressor or a synchronizer between the replicas of an FSDP2 model.

The ranks that hold the same shard run the method among themselves, on plain parameters that share
the memory of their shards. The constructor of `FSDPState` has the steps of the registration.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain import compressors, synchronizers
from mpitrain.comm.comparison import check_equal, differing_names
from mpitrain.comm.metered import metered
from mpitrain.comm.process_group import comm_of
from mpitrain.comm.replicas import broadcast_named
from mpitrain.compressors.stats import Meter
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.optim.hooks import fsdp_checkpoint
from mpitrain.optim.hooks.fsdp_hook import ShardReducer
from mpitrain.optim.hooks.fsdp_internals import checked_units
from mpitrain.optim.hooks.fsdp_mesh import ShardComm, check_copies, replica_group
from mpitrain.optim.hooks.registered import InCheckpoint, Parameters, RegisteredMethod
from mpitrain.optim.method.dcp_state import under_own_key, unpack_shard
from mpitrain.optim.method.strategy import Strategy
from mpitrain.runtime import handled
from mpitrain.synchronizers.checks import within_job
from mpitrain.utils.checkpointable import Checkpointable
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import fsdp_modules, is_dtensor, reshard, shard_of
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import has_known_step, state_holders
from mpitrain.utils.refusals import refuse
from mpitrain.utils.subclasses import drop_caches, is_wrapper
from mpitrain.utils.torch_compat import RECOMPUTED_PREFIX, Unit, count_hooks
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
MIXES_REPLICAS = (
    "which on a 2-D mesh mixes the replicas in local steps: use "
    "fully_shard(module, mesh=mesh['shard']) and replicas=mesh.get_group('replicate')"
)


class FSDPState(RegisteredMethod):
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
        self._model = torch.nn.ModuleList(model) if isinstance(model, list) else model
        reshard(self._model)
        self._dtensors = _named_dtensors(self._model, is_list=bool(stages))
        _check_parameters(self._dtensors)
        super().__init__(self._dtensors, optimizer, compressor, synchronizer, scaler)
        self._set_buffer_option(buffers)
        _check_supported(self._options["compressor"], self._options["synchronizer"])

        # Find the ranks with the same shard, and those with the other shards of this replica.
        units = checked_units(fsdp_modules(self._model))
        _check_managed(self._dtensors, units)
        group = self._find_replicas(units, replicas)
        self._find_other_shards(units, group)
        self._compare_options(self._shard_comm)

        # Set up the method on this rank's shards, together with the other replicas.
        self._shards = _plain_shards(self._dtensors)
        self._create_shard_strategy(_comm_of_replicas(group))

        # Connect it to the training loop. The reducer replaces FSDP2's all-reduce between replicas.
        self._reducer = ShardReducer(
            units=units,
            roots=_outermost_modules(self._model),
            params=self._params,
            strategy=self._strategy,
            begin=self._before_gradient,
            finish=self._end_backward,
        )
        self._detach_earlier_states()
        self._hook_optimizer_steps()
        self._watch_replicas(self._model)
        if stages:  # the list itself is never called
            self._strategy.watch_model(stages[0], "state")

    def _set_buffer_option(self, buffers: str) -> None:
        self._options["buffers"] = check_choice("buffers", buffers, ("local", "mean", "broadcast"))
        self._owns_buffers = buffers != "local"

    def _find_replicas(self, units: Sequence[Unit], replicas: Any) -> Any:
        """Return the process group of the ranks with the same shard, one of each replica."""
        group = replica_group(units, replicas)
        mesh_spans_replicas = replicas is None and group.size() > 1
        if mesh_spans_replicas and self._options["synchronizer"] is not None:
            _check_local_step(self._optimizer)
        return group

    def _find_other_shards(self, units: Sequence[Unit], group: Any) -> None:
        """Connect the ranks of this replica, and note this rank's place for saves. Collective."""
        self._shard_comm = ShardComm(units)
        self._place = [self._shard_comm.rank, self._shard_comm.size]
        first_rank = self._shard_comm.broadcast_object(dist.get_global_rank(group, 0))
        self._origin = [dist.get_world_size(), first_rank]

    def _create_shard_strategy(self, comm: Any) -> None:
        """Give the replicas in `comm` equal shards, and set up the method on them. Collective."""
        trained = dict(zip(self._names, self._params, strict=True))
        check_copies(trained, self._options["compressor"], comm, self._shard_comm)
        meter = Meter(comm.size, comm.nodes, comm.rank)
        self._equalize_replicas(metered(comm, meter))
        self._create_strategy(
            model=self._model,
            comm=comm,
            params=self._shards,
            dtensors=self._dtensors,
            meter=meter,
            sum_over_shards=self._shard_comm.sum,
        )
        if self._shard_comm.rank != 0:  # one rank of the replica warns for all
            self._strategy.checks.warns = False

    def _equalize_replicas(self, comm: Any) -> None:
        """Start from the weights of the first replica, as DDP does."""
        facts = [("the shard", "{} of {}".format(*self._place))]
        for name, param in self._dtensors.items():
            form = f"{tuple(param.shape)} of {param.dtype}, requires_grad={param.requires_grad}"
            facts.append((f"parameter {name!r}", form))
        remedy = "; a group of replicas has the ranks with the same shard of one model"
        check_equal(facts, comm, remedy)
        digests = {name: sketch_digest(shard) for name, shard in self._shards.items()}
        names = differing_names(digests, comm)
        broadcast_named([(name, self._shards[name]) for name in names], comm, 0)

    def _follow_shards(self) -> None:
        """FSDP2 may move a shard to pad it, and the program may freeze a parameter."""
        for name, param in self._dtensors.items():
            shard = shard_of(param)
            if not is_wrapper(shard) and shard.data_ptr() != self._shards[name].data_ptr():
                self._shards[name].data = shard
            self._shards[name].requires_grad = param.requires_grad

    def _begin_step(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._follow_shards()
        super()._begin_step(args, kwargs)

    def _finite_on_all_ranks(self, gradients: list[Tensor]) -> bool:
        finite = torch.tensor([float(super()._finite_on_all_ranks(gradients))], device="cpu")
        return bool(self._shard_comm.minimum(finite))

    def _worth_keeping(self, gradients: list[Tensor]) -> list[Tensor]:
        """Keep no more memory than that of the first layer, to which an overflow spreads."""
        return gradients[:1]

    def _open(self) -> Strategy:
        reshard(self._model)  # or the next forward would use parameters that were gathered before
        self._follow_shards()
        for param in self._dtensors.values():  # a precomputed float8 scale fits only this replica
            drop_caches(param)
        return super()._open()

    @contextmanager
    def _between_steps(self) -> Iterator[Strategy]:
        with super()._between_steps() as strategy:
            if self._owns_buffers:  # the program may have updated them after the round's last step
                with strategy.model_average.on_replica():
                    if strategy.model_average.buffers_differ():
                        strategy.communication.buffers.synchronize()
            yield strategy

    @contextmanager
    def averaged_model(self) -> Iterator[None]:
        """Return a context for evaluation, which all ranks must enter. See `DDPState`."""
        with super().averaged_model():
            try:
                yield
            finally:
                self._open()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, with plain tensors. It loads on the same shard only. Local."""
        state = self._own_state()
        ranks = self._strategy.state.per_rank(state)
        return {**state, **ranks, "shards": under_own_key(state, self._place)}

    def _own_state(self) -> dict[str, Any]:
        return {**super()._own_state(), "shard": self._place}

    @handled.noting
    def full_state_dict(self) -> dict[str, Any]:
        """Return a state dict that loads on any mesh. Its per-parameter state is in DTensors.

        All ranks must call it. It ends a round of local steps and averages the state of the
        replicas, the optimizer's too, so take the state dicts of model and optimizer afterwards.
        """
        return fsdp_checkpoint.join(super().full_state_dict(), self._dtensors, self._shard_comm)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of `state_dict` or `full_state_dict`, on all ranks."""
        state_dict = unpack_shard(state_dict, self._place)
        self._check_state_dict(state_dict)
        if "shard" not in state_dict:
            state_dict, problem = fsdp_checkpoint.own_stages(state_dict, self._names, self._origin)
            if problem and self.comm.rank == self._shard_comm.rank == 0:
                warn(problem)
            state_dict = self._strategy.state.unpack(state_dict)
            state_dict = fsdp_checkpoint.split(state_dict, self._saved_as(state_dict), self._place)
        super().load_state_dict(state_dict)

    def _read_entry(self, directory: Any, key: str) -> dict[str, Any]:
        state = super()._read_entry(directory, key)
        if "shard" not in state:
            return state
        # Of 0.2.0's `state_dict`, DCP has stored a mixture of the shards, unless there was one.
        if state["shard"][1] == 1 and "shards" not in state:
            return {name: value for name, value in state.items() if name != "shard"}
        saved = state.get("shards", {})
        return state | {"shards": {n: saved.get(n) for n in under_own_key(None, self._place)}}

    def __checkpoint__(self) -> Checkpointable:
        return _ShardsInCheckpoint(self)

    def _saved_as(self, state_dict: dict[str, Any]) -> Parameters:
        """Return the parameters by their saved names. Trained ones match by position."""
        return self._dtensors | dict(zip(state_dict["names"], self._params, strict=False))


class _ShardsInCheckpoint(InCheckpoint):
    def __init__(self, state: FSDPState) -> None:
        super().__init__(state._strategy, state.comm.size)
        self._state = state

    def empty_shards(self, outline: dict[str, Any]) -> dict[Tensor, Tensor]:
        self._state._check_state_dict(outline)
        return fsdp_checkpoint.empty_shards(outline, self._state._saved_as(outline))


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
        is_muon = isinstance(each, getattr(torch.optim, "Muon", ()))  # since torch 2.9
        name = type(each).__name__
        if is_muon:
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
