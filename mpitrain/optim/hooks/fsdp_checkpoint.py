"""Converts between the state dicts of single shards and one that does not depend on the mesh.

The joined state dict has the keys that `method_state` describes, with a DTensor for each tensor
that has a value per element of its parameter. "per_shard" lists the rest for each shard, such as
PowerSGD's factors. That part is used only with the same shards.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from mpitrain.compressors.error_feedback import STEPS_KEY
from mpitrain.optim.hooks.fsdp_mesh import ShardComm
from mpitrain.optim.hooks.registered import Parameters
from mpitrain.optim.method.dcp_state import incomplete_mark
from mpitrain.optim.method.residual_carryover import split_key
from mpitrain.utils.dtensors import empty_like, is_dtensor, shard_of, shard_position, sharded_like
from mpitrain.utils.log import get_logger
from mpitrain.utils.torch_compat import tree_map, unwrapped_name

LOG = get_logger(__name__)
StateDict = dict[str, Any]
REPLICA = "replica weights"  # the kind under which those of `model_average` are stored
OWN_KEY = "in a pipeline, give each pipeline rank's stateful() a key of its own"
OTHER_STAGES = (
    "the method's state was saved by other ranks or for other parameters, and is assigned by "
    f"position: {OWN_KEY}, or to change the stages use one key and unique parameter names"
)


def join(state: StateDict, params: Parameters, shard_comm: ShardComm) -> StateDict:
    """Return the state dict of all shards. Collective."""
    replica = state.get("replica", {})
    own = {**state["kept"], REPLICA: {name: each["values"] for name, each in replica.items()}}
    dtypes = {}  # None for a tensor that is not elementwise
    for kind, key, tensor, param in _entries(own, params):
        shard = shard_of(param)
        shape = (shard.numel(),) if split_key(key)[0] else shard.shape  # notes are flat
        dtypes[kind, key] = tensor.dtype if tensor.shape == shape else None
    gathered = shard_comm.all_gather_object(dtypes)  # an empty shard may lack keys
    kept: StateDict = {}
    for (kind, key), dtype in sorted({k: v for each in gathered for k, v in each.items()}.items()):
        param = params.get(split_key(key)[1])  # None for another rank's expert
        if param is not None and all(each.get((kind, key), dtype) for each in gathered):
            tensor = own.get(kind, {}).pop(key, None)
            if tensor is None or not tensor.numel():  # empty views would look like tied weights
                tensor = torch.zeros(shard_of(param).shape, dtype=dtype, device=param.device)
            shard = tensor.view(shard_of(param).shape)
            if shard.storage_offset():  # torch could neither save nor copy such a DTensor
                shard = shard.clone()
            kept.setdefault(kind, {})[key] = sharded_like(param, shard)
    digests = {name: each["replaces"] for name, each in replica.items()}
    rest = {"kept": own, "rounds": state["rounds"], "digests": digests, **incomplete_mark(state)}
    if layout := _layout(params, shard_comm.size):
        rest["layout"] = layout
    on_cpu = tree_map(lambda x: x.to("cpu", copy=True) if torch.is_tensor(x) else x, rest)
    per_shard = shard_comm.all_gather_object(on_cpu)
    for kind, tensors in per_shard[0]["kept"].items():
        counters = {key: x for key, x in tensors.items() if split_key(key)[1] not in params}
        kept.setdefault(kind, {}).update(counters)
    common = {"names": state["names"], "owner": None, "rounds": per_shard[0]["rounds"]}
    mark = incomplete_mark(per_shard[0])  # other shards may be empty
    return {**common, **mark, "kept": kept, "per_shard": per_shard}


def split(state: StateDict, params: Parameters, place: Sequence[int]) -> StateDict:
    """Return the part of a joined or unsharded state dict for shard `place`, [rank, size]."""
    from torch.distributed.tensor import distribute_tensor

    kept = {kind: dict(tensors) for kind, tensors in state["kept"].items()}
    for kind, key, tensor, param in _entries(state["kept"], params):
        if tensor.numel() != param.numel():
            continue
        mesh, placements = param.device_mesh, param.placements
        if is_dtensor(tensor) and (tensor.device_mesh, tensor.placements) != (mesh, placements):
            tensor = tensor.full_tensor()
        if not is_dtensor(tensor):
            whole = tensor.reshape(param.shape)
            tensor = distribute_tensor(whole, mesh, placements, src_data_rank=None)
        kept[kind][key] = shard_of(tensor).flatten() if split_key(key)[0] else shard_of(tensor)
    weights = kept.pop(REPLICA, {})
    per_shard = state.get("per_shard", [])
    rank, size = place
    own = {"kept": {}, "rounds": state["rounds"], "digests": {}}
    if len(per_shard) == size and per_shard[rank].get("layout", "") == _layout(params, size):
        own |= per_shard[rank]  # torch.distributed.checkpoint omits empty dicts
    elif per_shard:
        LOG.info(
            "the state was saved on %d shards and loads on %d others: any low-rank factors start "
            "anew, and a save inside averaged_model() continues from the evaluated weights",
            len(per_shard),
            size,
        )
    for kind in kept.keys() | own["kept"].keys() - {REPLICA}:
        kept.setdefault(kind, {}).update(own["kept"].get(kind, {}))
    weights |= own["kept"].get(REPLICA, {})  # buffers
    names = own["digests"].keys() & weights.keys()  # torch.distributed.checkpoint reads no weights
    replica = {name: {"replaces": own["digests"][name], "values": weights[name]} for name in names}
    common = {"names": state["names"], "owner": state["owner"], "rounds": own["rounds"]}
    return {**common, **incomplete_mark(state), "kept": kept, "replica": replica}


def _layout(params: Parameters, size: int) -> str:
    """Describe how the parameters are divided among `size` ranks; "" for plain FSDP2."""
    counts = {shard_position(param)[1] for param in params.values()}
    return "".join(sorted({str([n for n in x if n > 1]) for x in counts if size not in x}))


def own_stages(state: StateDict, names: Sequence[str], origin: Any) -> tuple[StateDict, str]:
    """Return the part of a result of `pack` that belongs to `names`, and a warning or "".

    If all ranks of a pipeline save under one key, DCP stores the tensors of all stages, but the
    record of only one rank. `origin` is the size of the job and the first rank with these stages.
    """
    if not state["names"] or isinstance(state["names"][-1], str):
        return state, ""
    *saved, (record,) = state["names"]
    ordered = list(map(unwrapped_name, names))
    own, known = set(ordered), set(map(unwrapped_name, saved))
    read = [(kind, key) for kind, tensors in state["kept"].items() for key in tensors]
    owner = {key: unwrapped_name(split_key(key[1])[1]) for key in (*record["keys"], *read)}
    added = [key for key in read if owner[key] in own and owner[key] not in known]
    if added or own < known:
        keys = [key for key in record["keys"] if owner[key] not in known or owner[key] in own]
        rest = (x for each in record["entries"].get("per_shard", ()) for x in each["kept"].values())
        lost = added and any(tensors.keys() - {STEPS_KEY} for tensors in rest)
        state = {**state, "names": [*ordered, (record | {"keys": keys + added},)]}
        return state, f"low-rank factors start anew: {OWN_KEY}" if lost else ""
    size, first = record["entries"].get("origin") or origin
    moved = size == origin[0] and first != origin[1]
    differs = len(own) != len(known) or 0 < len(known.intersection(own)) < len(own)
    return state, OTHER_STAGES if (moved or differs) and known & set(owner.values()) else ""


def empty_shards(outline: StateDict, params: Parameters) -> dict[Tensor, Tensor]:
    """Return an empty DTensor for each tensor that has the shape of its parameter."""
    return {
        tensor: empty_like(param, tensor.dtype)
        for _, _, tensor, param in _entries(outline["kept"], params)
        if tensor.shape == param.shape
    }


def _entries(kept: StateDict, params: Parameters) -> Iterator[tuple[str, str, Any, Any]]:
    """Yield kind, key, tensor and parameter for all that belongs to a parameter."""
    for kind, tensors in kept.items():
        for key, tensor in tensors.items():
            if (param := params.get(split_key(key)[1])) is not None:
                yield kind, key, tensor, param
