"""The (replicate, shard) mesh of the FSDP2 examples."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard


def shard(model: nn.Module, device: torch.device | str = "cpu") -> None:
    """Shard each replica over two ranks, or over one if the number of ranks is odd. Collective."""
    size = dist.get_world_size()
    shards = 2 if size % 2 == 0 else 1  # on a cluster, usually the ranks per node
    shape = (size // shards, shards)
    device_type = torch.device(device).type
    mesh = dist.init_device_mesh(device_type, shape, mesh_dim_names=("replicate", "shard"))
    if dist.get_rank() == 0:
        print(f"the (replicate, shard) mesh is {shape}")
    for layer in model.children():
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
