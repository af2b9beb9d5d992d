"""Rank 0 waits for rank 1, in a barrier or in DDP's backward, when SIGUSR1 asks both to save."""

import signal
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
saved = []


def save(*_):
    if sys.argv[1] == "barrier":
        dist.barrier()
    saved.append(True)
    print("saved")
    if sys.argv[1] == "backward":
        sys.exit(0)


signal.signal(signal.SIGUSR1, save)
print("running")
while dist.get_rank() == 1 and not saved:
    time.sleep(0.01)
if sys.argv[1] == "barrier":
    dist.barrier()
    dist.all_reduce(torch.ones(1))
else:
    model(torch.ones(2)).backward()
