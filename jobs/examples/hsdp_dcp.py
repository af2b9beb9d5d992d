"""Train sharded replicas (HSDP) with lean DiLoCo, and save with torch.distributed.checkpoint.

    mpitrain launch -n 4 jobs/examples/hsdp_dcp.py

Needs task.py, whose data is enough for 32 ranks, devices.py and sharding.py. A program with its
own checkpoints, such as torchtitan, calls `method.synchronize()` before each save, and adds
`method.stateful()` to it. See docs/resume.md.
"""

from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import mpitrain as mt
from devices import choose_device
from sharding import shard
from task import dataset, loss_of, make_optimizer, net

device = choose_device()
dist.init_process_group("nccl" if device.type == "cuda" else "mpitrain")
shard(net, device)
optimizer = make_optimizer()
method = mt.register_synchronizer(net, optimizer, "lean_diloco")


class TrainingState:
    """The model and the optimizer, in the form that torch.distributed.checkpoint takes."""

    def state_dict(self) -> dict[str, Any]:
        weights, moments = get_state_dict(net, optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        set_state_dict(net, optimizer, **state)


parts = {"method": method.stateful(), "training": TrainingState()}
# torch writes .metadata last, so that file marks a complete checkpoint.
saved_steps = [int(file.parent.name) for file in Path("runs/dcp").glob("*/.metadata")]
step = max(saved_steps, default=0)
if step:
    dcp.load({"training": parts["training"]}, checkpoint_id=f"runs/dcp/{step}")
    method.stateful().load(f"runs/dcp/{step}", "method")  # also if the run began without it

# `async_save` exchanges CPU tensors, which NCCL cannot carry.
group: Any = dist.new_group(backend="gloo") if device.type == "cuda" else None
saving: Any = None  # the future of the last save
stop = False
while step < 16 and not stop:
    generator = torch.Generator().manual_seed(step)  # so that a resumed run draws the same batches
    batches = torch.randperm(len(dataset), generator=generator).split(16)
    x, y = dataset[batches[dist.get_rank()]]
    optimizer.zero_grad()
    loss_of(net(x.to(device)), y.to(device)).backward()
    optimizer.step()
    step += 1
    stop = mt.should_stop()
    if stop or mt.should_save() or step % 8 == 0:
        if saving:
            saving.result()
        method.synchronize()  # a stop may come within a round
        saving = dcp.async_save(parts, checkpoint_id=f"runs/dcp/{step}", process_group=group)
if saving:
    saving.result()
if dist.get_rank() == 0:
    print(f"step {step} is saved in runs/dcp")
dist.destroy_process_group()
