"""Compress the gradients of a DistributedDataParallel model.

    mpitrain launch -n 2 jobs/examples/ddp_loop.py

It also runs under torchrun, without MPI. Needs devices.py and task.py, whose `batches` saves, stops
and resumes.
"""

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from devices import choose_device
from task import batches, loss_of, make_optimizer, net

device = choose_device()
# NCCL on GPUs. On CPUs, MPI under `mpitrain launch`, and otherwise gloo.
dist.init_process_group(dist.get_default_backend_for_device(device))
model = DistributedDataParallel(net.to(device), gradient_as_bucket_view=True)
optimizer = make_optimizer()
method = mt.register_compression(model, "int8")
for x, y in batches("runs/ddp", optimizer, method):
    optimizer.zero_grad()
    loss_of(model(x), y).backward()
    optimizer.step()
dist.destroy_process_group()
