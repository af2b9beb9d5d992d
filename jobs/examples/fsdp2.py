"""Shard a model with FSDP2, and compress the gradients between the sharded replicas.

    mpitrain launch -n 4 jobs/examples/fsdp2.py

Needs task.py, devices.py and sharding.py. Two ranks form a single replica, so they compress
nothing. See docs/fsdp.md. This command writes the unsharded weights:

    mpitrain ckpt export runs/fsdp --torch model.pt
"""

import torch.distributed as dist

import mpitrain as mt
from devices import choose_device
from sharding import shard
from task import batches, loss_of, make_optimizer, net

device = choose_device()
dist.init_process_group("nccl" if device.type == "cuda" else "mpitrain")
shard(net, device)
optimizer = make_optimizer()
method = mt.register_compression(net, "int8")
for x, y in batches("runs/fsdp", optimizer, method):
    optimizer.zero_grad()
    loss_of(net(x), y).backward()
    optimizer.step()
dist.destroy_process_group()
