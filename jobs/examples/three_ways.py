"""One training loop with DDP, with Horovod's API and with mpitrain. All print the same losses.

    mpitrain launch -n 2 jobs/examples/three_ways.py

It saves nothing; see loop.py for checkpoints. Needs task.py and devices.py.
"""

from copy import deepcopy

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import mpitrain as mt
import mpitrain.horovod as hvd  # instead of horovod.torch
from devices import choose_device
from task import dataset, loss_of, net

device = choose_device()
net.to(device)


def with_ddp(model: nn.Module) -> None:
    model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    sampler = DistributedSampler[int](dataset, shuffle=False, drop_last=True)
    loader = DataLoader(dataset, 16, sampler=sampler, drop_last=True)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = loss_of(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        mean = loss.detach() / dist.get_world_size()
        dist.all_reduce(mean)
        if dist.get_rank() == 0:
            print(f"DDP: epoch {epoch}, loss {mean:.5f}")


def with_horovod(model: nn.Module) -> None:
    hvd.init()
    adamw = torch.optim.AdamW(model.parameters())
    optimizer = hvd.DistributedOptimizer(adamw, named_parameters=model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    sampler = DistributedSampler[int](dataset, hvd.size(), hvd.rank(), False, drop_last=True)
    loader = DataLoader(dataset, 16, sampler=sampler, drop_last=True)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = loss_of(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.synchronize()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            with optimizer.skip_synchronize():
                optimizer.step()
        mean = hvd.allreduce(loss.detach())
        if hvd.rank() == 0:
            print(f"Horovod: epoch {epoch}, loss {mean:.5f}")
    hvd.shutdown()


def with_mpitrain(model: nn.Module) -> None:
    comm = mt.init()
    optimizer = mt.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model)
    sampler = mt.Sampler(len(dataset), 16, shuffle=False)
    loader = DataLoader(dataset, batch_sampler=sampler)
    for epoch in sampler.epochs(3):
        for _, (x, y) in sampler.batches(loader):
            loss = loss_of(model(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.clip_grad_norm_(0.1)
            optimizer.step()
        mean = comm.all_reduce(loss.detach().clone(), op="mean")
        if comm.rank == 0:
            print(f"mpitrain: epoch {epoch}, loss {mean:.5f}")


dist.init_process_group("gloo")
with_ddp(deepcopy(net))
with_horovod(deepcopy(net))
with_mpitrain(deepcopy(net))
dist.destroy_process_group()  # last: gloo can hang if a DDP model is freed right after this
