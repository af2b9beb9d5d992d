"""Converts between DTensors and their shards, and imports torch's modules only for real ones."""

import sys
from typing import Any

import torch
from torch import Tensor


def is_dtensor(value: object) -> bool:
    module = sys.modules.get("torch.distributed.tensor")  # importing it takes a second
    return module is not None and isinstance(value, module.DTensor)


def shard_of(value: Any) -> Any:
    """Return this rank's shard of a DTensor, and any other value as it is."""
    if not is_dtensor(value):
        return value
    with torch.no_grad():
        return value.to_local()


def sharded_like(param: Any, shard: Tensor) -> Tensor:
    """Return a DTensor with the shape and placements of `param`, whose shard is `shard`."""
    from torch.distributed.tensor import DTensor

    if shard.device.type != param.device_mesh.device_type:  # from_local would move it to the GPU
        tensor = torch.empty_like(param, dtype=shard.dtype, device=shard.device)
        shard_of(tensor).copy_(shard)
        return tensor
    mesh, placements = param.device_mesh, param.placements
    return DTensor.from_local(shard, mesh, placements, shape=param.shape, stride=param.stride())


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
