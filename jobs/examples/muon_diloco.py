"""Train a DDP model with lean DiLoCo and two optimizers, Muon and AdamW.

    mpitrain launch -n 2 jobs/examples/muon_diloco.py

Needs task.py and devices.py. Several optimizers are passed as a list
(docs/ddp.md). Under FSDP2, use a 1-D mesh (docs/fsdp.md).
"""

import torch

import mpitrain as mt
from devices import choose_device
from task import batches, loss_of, net

device = choose_device()
torch.distributed.init_process_group("nccl" if device.type == "cuda" else "mpitrain")
model = torch.nn.parallel.DistributedDataParallel(net.to(device))
# Muon takes only matrices, so AdamW gets the other parameters.
optimizers = [
    torch.optim.Muon([p for p in net.parameters() if p.dim() == 2], lr=0.02),
    torch.optim.AdamW([p for p in net.parameters() if p.dim() != 2]),
]
method = mt.register_synchronizer(model, optimizers, "lean_diloco")
for x, y in batches("runs/muon", optimizers, method):
    model.zero_grad()
    loss_of(model(x), y).backward()
    for optimizer in optimizers:
        optimizer.step()
torch.distributed.destroy_process_group()
