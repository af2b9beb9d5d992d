"""Converts between DTensors and their shards, and imports torch's modules only for real ones."""

import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from mpitrain.utils.subclasses import held_by, is_wrapper, meta_like, values_of
from mpitrain.utils.subclasses import is_dtensor as is_dtensor


def shard_of(value: Any) -> Any:
    """Return the `values_of` this rank's shard of a DTensor, and any other value as it is."""
    if not is_dtensor(value):
        return value
    if is_wrapper(shard := held_by(value)):
        return values_of(shard)
    with torch.no_grad():
        return value.to_local()


def sharded_like(param: Any, shard: Tensor) -> Tensor:
    """Return a DTensor with the shape and placements of `param`, whose shard is `shard`."""
    from torch.distributed.tensor import DTensor

    mesh, placements = param.device_mesh, param.placements
    is_offloaded = shard.device.type != mesh.device_type  # from_local would move it to the GPU
    if is_offloaded and not is_wrapper(shard):
        tensor = empty_like(param, shard.dtype, shard.device)
        shard_of(tensor).copy_(shard)
        return tensor
    tensor = DTensor.from_local(shard, mesh, placements, shape=param.shape, stride=param.stride())
    return tensor.to(shard.device) if is_offloaded else tensor


def empty_like(param: Any, dtype: torch.dtype, device: torch.device | None = None) -> Tensor:
    """Return a new DTensor like `param`, whose shard is a plain tensor."""
    from torch.distributed.tensor import DTensor

    device = device or param.device
    local = held_by(param)
    if is_wrapper(local):  # empty_like would keep its class, or not be implemented
        layout = {"shape": param.shape, "stride": param.stride()}
        param = DTensor.from_local(meta_like(local), param.device_mesh, param.placements, **layout)
    return torch.empty_like(param, dtype=dtype, device=device, requires_grad=False)


def shard_position(tensor: Any) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the index of this rank's shard and the number of shards, by mesh dimension."""
    mesh = tensor.device_mesh
    counts = [1 if x.is_replicate() else mesh.size(i) for i, x in enumerate(tensor.placements)]
    pairs = zip(mesh.get_coordinate(), counts, strict=True)
    return tuple(index % count for index, count in pairs), tuple(counts)


def sharding_ids(tensors: Iterable[Any]) -> list[int]:
    """Return a number for each tensor, from 0, which is equal if the same ranks divide them.

    Only such tensors may share a message. Scales, random rounding and the order of sums depend on
    the rest of a message, so the copies of a shard on tensor-parallel ranks would drift apart.
    """
    ids: dict[Any, int] = {}
    keys = ((x.device_mesh, shard_position(x)[1]) if is_dtensor(x) else None for x in tensors)
    return [ids.setdefault(key, len(ids)) for key in keys]


def by_sharding(keys: Iterable[Any], ids: Any) -> list[list[Any]]:
    """Group `keys` by ids[key], their `sharding_ids`. With empty `ids` they form one group."""
    groups: dict[int, list[Any]] = {}
    for key in keys:
        groups.setdefault(ids[key] if ids else 0, []).append(key)
    return list(groups.values())


def fsdp_modules(model: object) -> list[Any]:
    """Return the modules of `model` to which `fully_shard` was applied, the outermost first."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None or not isinstance(model, torch.nn.Module):
        return []
    return [module for module in model.modules() if isinstance(module, fsdp.FSDPModule)]


def reshard(model: object) -> None:
    """Put the sharded parameters back: FSDP2 leaves whole ones after a forward without backward."""
    for module in fsdp_modules(model):
        module.reshard()
