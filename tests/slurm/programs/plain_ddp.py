"""DDP over gloo with its own checkpoint and `should_stop`. Its files: see `support.readme`."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain as mt

dist.init_process_group("gloo")
rank, first = dist.get_rank(), 0
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.randn(200, dist.get_world_size(), 8, 4)
if os.path.exists("saved.pt"):
    first, weights, moments = torch.load("saved.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)

options = {"num_workers": 1, "multiprocessing_context": "fork"}
loader = torch.utils.data.DataLoader(data[first:, rank], None, **options)
for step, batch in enumerate(loader, first):
    if step == first + 1 and rank == 0:
        with open("starts", "a") as file:
            print(first, file=file)
    time.sleep(0 if os.path.exists("fast") else 0.6)
    optimizer.zero_grad()
    (model(batch) - 1).square().mean().backward()
    optimizer.step()
    if mt.should_stop():
        if rank == 0:
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), "saved.pt")
        break
else:
    if rank == 0:
        Path("result").write_bytes(model.module.weight.detach().numpy().tobytes())
dist.destroy_process_group()
