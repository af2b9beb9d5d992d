"""Converts between the state dicts of single shards and one that does not depend on the mesh.

The joined state dict has the keys that `method_state` describes, with a DTensor for each tensor
that has a value per element of its parameter. "per_shard" lists the rest for each shard, such as
PowerSGD's factors. That part is used only with the same shards.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mpitrain.compressors.error_feedback import STEPS_KEY
from mpitrain.optim.hooks.arguments import Parameters
from mpitrain.optim.hooks.fsdp_mesh import ShardComm
from mpitrain.optim.method.dcp_state import incomplete_mark, is_packed, under_own_key, unpack_shard
from mpitrain.optim.method.method_state import MethodState
from mpitrain.optim.method.residual_carryover import split_key
from mpitrain.optim.method.state_format import check_state_dict
from mpitrain.utils.dtensors import empty_like, is_dtensor, shard_of, shard_position, sharded_like
from mpitrain.utils.log import get_logger
from mpitrain.utils.torch_compat import tree_map, unwrapped_name
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
StateDict = dict[str, Any]
KindAndKey = tuple[str, str]  # of the tensor state["kept"][kind][key]
REPLICA = "replica weights"  # the kind under which those of `model_average` are stored
OWN_KEY = "in a pipeline, give each pipeline rank's stateful() a key of its own"
OTHER_STAGES = (
    "the method's state was saved by other ranks or for other parameters, and is assigned by "
    f"position: {OWN_KEY}, or to change the stages use one key and unique parameter names"
)


class ShardFormat:
    """The `StateFormat` of an FSDP2 model. The constructor is collective.

    Args:
        dtensors: The model's parameters.
        trained: Those that the method trains.
        shard_comm: The ranks of this replica.
        replicas: The process group of the ranks with this shard.
    """

    def __init__(
        self,
        dtensors: Parameters,
        trained: Parameters,
        shard_comm: ShardComm,
        replicas: dist.ProcessGroup,
    ) -> None:
        first_rank = shard_comm.broadcast_object(dist.get_global_rank(replicas, 0))
        self.place: Sequence[int] = [shard_comm.rank, shard_comm.size]
        self.origin: Sequence[int] = [dist.get_world_size(), first_rank]
        self._dtensors = dtensors
        self._trained = trained
        self._shard_comm = shard_comm
        self._warns = replicas.rank() == 0 and shard_comm.rank == 0

    def for_this_rank(self, own: StateDict, state: MethodState, **more: Any) -> StateDict:
        return {**own, **more, **state.per_rank(own), "shards": under_own_key(own, self.place)}

    def for_any_ranks(self, own: StateDict) -> StateDict:
        return join(own, self._dtensors, self._shard_comm)

    def own_part(self, stored: StateDict, state: MethodState) -> StateDict:
        stored = unpack_shard(stored, self.place)
        check_state_dict(stored, self.place)
        if "shard" in stored:
            return stored
        stored, problem = own_stages(stored, list(self._trained), self.origin)
        if problem and self._warns:
            warn(problem)
        stored = state.unpack(stored)
        return split(stored, self._saved_as(stored), self.place)

    def from_dcp_entry(self, entry: StateDict) -> StateDict:
        if "shard" not in entry:
            return entry
        # Of 0.2.0's `state_dict`, DCP has stored a mixture of the shards, unless there was one.
        if entry["shard"][1] == 1 and "shards" not in entry:
            return {name: value for name, value in entry.items() if name != "shard"}
        saved = entry.get("shards", {})
        return entry | {"shards": {n: saved.get(n) for n in under_own_key(None, self.place)}}

    def empty_shards(self, outline: StateDict) -> dict[Tensor, Tensor]:
        check_state_dict(outline, self.place)
        return {
            tensor: empty_like(param, tensor.dtype)
            for _, _, tensor, param in _entries(outline["kept"], self._saved_as(outline))
            if tensor.shape == param.shape
        }

    def _saved_as(self, stored: StateDict) -> Parameters:
        """Return the parameters by their saved names. Trained ones match by position."""
        return self._dtensors | dict(zip(stored["names"], self._trained.values(), strict=False))


def join(state: StateDict, params: Parameters, shard_comm: ShardComm) -> StateDict:
    """Return the state dict of all shards. Collective.

    Elementwise tensors are taken out of `state`, and become DTensors. What then remains of each
    shard is gathered in "per_shard". The first shard supplies what belongs to no parameter.
    """
    weights = {name: each["values"] for name, each in state.get("replica", {}).items()}
    remaining = {**state["kept"], REPLICA: weights}
    kept: StateDict = {}
    for (kind, key), dtype in _elementwise_dtypes(remaining, params, shard_comm).items():
        tensor = remaining.get(kind, {}).pop(key, None)
        kept.setdefault(kind, {})[key] = _as_dtensor(tensor, params[_name_in(key)], dtype)

    own_entry = _per_shard_entry(state, remaining, layout=_layout(params, shard_comm.size))
    per_shard = shard_comm.all_gather_object(own_entry)
    first = per_shard[0]  # other shards may be empty
    for kind, tensors in first["kept"].items():
        counters = {key: x for key, x in tensors.items() if _name_in(key) not in params}
        kept.setdefault(kind, {}).update(counters)
    return {
        "names": state["names"],
        "owner": None,
        "rounds": first["rounds"],
        **incomplete_mark(first),
        "kept": kept,
        "per_shard": per_shard,
    }


def _elementwise_dtypes(
    kept: StateDict, params: Parameters, shard_comm: ShardComm
) -> dict[KindAndKey, torch.dtype]:
    """Return the dtypes of the tensors with a value per element of their parameter. Collective.

    An empty shard may lack a tensor, so the shards that have it decide. The keys are sorted.
    """
    own: dict[KindAndKey, torch.dtype | None] = {}  # None for a tensor that is not elementwise
    for kind, key, tensor, param in _entries(kept, params):
        shard = shard_of(param)
        shape = (shard.numel(),) if _is_flat(key) else shard.shape
        own[kind, key] = tensor.dtype if tensor.shape == shape else None

    dtypes = {}
    not_elementwise = set()
    for of_shard in shard_comm.all_gather_object(own):
        for (kind, key), dtype in of_shard.items():
            if dtype is None:
                not_elementwise.add((kind, key))
            elif _name_in(key) in params:  # or else it is of another rank's expert
                dtypes[kind, key] = dtype
    return {entry: dtypes[entry] for entry in sorted(dtypes.keys() - not_elementwise)}


def _as_dtensor(tensor: Tensor | None, param: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a DTensor like `param` whose shard on this rank is `tensor`, or else zeros."""
    shape = shard_of(param).shape
    if tensor is None or not tensor.numel():  # empty views would look like tied weights
        tensor = torch.zeros(shape, dtype=dtype, device=param.device)
    shard = tensor.view(shape)
    if shard.storage_offset():  # torch could neither save nor copy such a DTensor
        shard = shard.clone()
    return sharded_like(param, shard)


def _per_shard_entry(state: StateDict, kept: StateDict, layout: str) -> StateDict:
    """Return this shard's item of "per_shard", with copies of its tensors on the CPU."""
    digests = {name: each["replaces"] for name, each in state.get("replica", {}).items()}
    entry = {"kept": kept, "rounds": state["rounds"], "digests": digests, **incomplete_mark(state)}
    if layout:
        entry["layout"] = layout
    entry = tree_map(lambda x: x.to("cpu", copy=True) if torch.is_tensor(x) else x, entry)
    return entry


def split(state: StateDict, params: Parameters, place: Sequence[int]) -> StateDict:
    """Return the part of a joined or unsharded state dict for shard `place`, [rank, size]."""
    kept = {kind: dict(tensors) for kind, tensors in state["kept"].items()}
    for kind, key, tensor, param in _entries(state["kept"], params):
        if tensor.numel() == param.numel():
            shard = _own_shard(tensor, param)
            kept[kind][key] = shard.flatten() if _is_flat(key) else shard
    weights = kept.pop(REPLICA, {})

    own = _own_entry(state, params, place)
    for kind in kept.keys() | (own["kept"].keys() - {REPLICA}):
        kept.setdefault(kind, {}).update(own["kept"].get(kind, {}))
    weights |= own["kept"].get(REPLICA, {})  # buffers
    names = own["digests"].keys() & weights.keys()  # torch.distributed.checkpoint reads no weights
    replica = {name: {"replaces": own["digests"][name], "values": weights[name]} for name in names}
    return {
        "names": state["names"],
        "owner": state["owner"],
        "rounds": own["rounds"],
        **incomplete_mark(state),
        "kept": kept,
        "replica": replica,
    }


def _own_shard(tensor: Any, param: Any) -> Tensor:
    """Return this rank's shard of a whole tensor or a DTensor, divided as `param` is.

    Collective for a DTensor that is divided in another way.
    """
    from torch.distributed.tensor import distribute_tensor

    mesh = param.device_mesh
    placements = param.placements
    if is_dtensor(tensor) and (tensor.device_mesh, tensor.placements) != (mesh, placements):
        tensor = tensor.full_tensor()
    if not is_dtensor(tensor):
        whole = tensor.reshape(param.shape)
        tensor = distribute_tensor(whole, mesh, placements, src_data_rank=None)
    return shard_of(tensor)


def _own_entry(state: StateDict, params: Parameters, place: Sequence[int]) -> StateDict:
    """Return this shard's item of "per_shard", or an empty one unless the shards are the same."""
    rank, size = place
    per_shard = state.get("per_shard", [])
    entry = {"kept": {}, "rounds": state["rounds"], "digests": {}}
    if len(per_shard) == size and per_shard[rank].get("layout", "") == _layout(params, size):
        entry |= per_shard[rank]  # torch.distributed.checkpoint omits empty dicts
    elif per_shard:
        LOG.info(
            "the state was saved on %d shards and loads on %d others: any low-rank factors start "
            "anew, and a save inside averaged_model() continues from the evaluated weights",
            len(per_shard),
            size,
        )
    return entry


def _layout(params: Parameters, size: int) -> str:
    """Describe how the parameters are divided among `size` ranks; "" for plain FSDP2."""
    counts = {shard_position(param)[1] for param in params.values()}
    return "".join(sorted({str([n for n in x if n > 1]) for x in counts if size not in x}))


def own_stages(state: StateDict, names: Sequence[str], origin: Any) -> tuple[StateDict, str]:
    """Return the part of a result of `pack` that belongs to `names`, and a warning or "".

    If all ranks of a pipeline save under one key, DCP stores the tensors of all stages, but the
    record of only one rank. `origin` is the size of the job and the first rank with these stages.

    Tensors are matched by name if some were read for our parameters that the record does not list,
    or if it lists all of ours and more. Otherwise the state stays as it is and is matched by
    position, with a warning if its tensors seem to be those of other stages.
    """
    if not is_packed(state):
        return state, ""
    *recorded_names, (record,) = state["names"]
    own_names = list(map(unwrapped_name, names))
    own = set(own_names)
    recorded = set(map(unwrapped_name, recorded_names))
    read_keys = [(kind, key) for kind, tensors in state["kept"].items() for key in tensors]

    only_own = own - recorded
    added_keys = [key for key in read_keys if _parameter_of(key) in only_own]
    if added_keys or own < recorded:
        only_recorded = recorded - own
        keys = [key for key in record["keys"] if _parameter_of(key) not in only_recorded]
        own_record = record | {"keys": keys + added_keys}
        state = {**state, "names": [*own_names, (own_record,)]}
        if added_keys and _has_per_shard_tensors(record):  # only the record's rank has stored them
            return state, f"low-rank factors start anew: {OWN_KEY}"
        return state, ""

    seems_foreign = _is_of_other_ranks(record, origin) or _are_other_parameters(own, recorded)
    has_tensors = any(_parameter_of(key) in recorded for key in (*record["keys"], *read_keys))
    if seems_foreign and has_tensors:
        return state, OTHER_STAGES
    return state, ""


def _has_per_shard_tensors(record: StateDict) -> bool:
    """Return whether any item of "per_shard" holds a tensor other than a count of steps."""
    per_shard = record["entries"].get("per_shard", ())
    return any(
        tensors.keys() - {STEPS_KEY} for entry in per_shard for tensors in entry["kept"].values()
    )


def _is_of_other_ranks(record: StateDict, origin: Sequence[int]) -> bool:
    """Return whether other ranks have saved `record`. Only a job of the same size can tell."""
    job_size, first_rank = origin
    saved_job_size, saved_first_rank = record["entries"].get("origin") or origin
    return saved_job_size == job_size and saved_first_rank != first_rank


def _are_other_parameters(own: set[str], recorded: set[str]) -> bool:
    """As many names, of which none is the same, count as the same parameters under new names."""
    if len(own) != len(recorded):
        return True
    return own != recorded and not own.isdisjoint(recorded)


def _entries(kept: StateDict, params: Parameters) -> Iterator[tuple[str, str, Any, Any]]:
    """Yield kind, key, tensor and parameter for all that belongs to a parameter."""
    for kind, tensors in kept.items():
        for key, tensor in tensors.items():
            if (param := params.get(_name_in(key))) is not None:
                yield kind, key, tensor, param


def _name_in(key: str) -> str:
    """Return NAME of the key "NAME" or ":note:NAME"."""
    _, name = split_key(key)
    return name


def _parameter_of(kind_and_key: KindAndKey) -> str:
    """Return the name of a tensor's parameter, without the parts that wrappers add."""
    _, key = kind_and_key
    return unwrapped_name(_name_in(key))


def _is_flat(key: str) -> bool:
    """A compressor's own state, with the key ":note:NAME", does not have its parameter's shape."""
    note, _ = split_key(key)
    return bool(note)
