"""DDP whose rank 1 has a batch fewer: ddp_uneven.py BACKEND [OPTION ...]"""

import sys
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist

import mpitrain as mt

backend, *words = sys.argv[1:]
if "init" in words:
    mt.init()
dist.init_process_group(backend, timeout=timedelta(minutes=20))
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
if "int8" in words:
    state = mt.register_compression(model, "int8")


def use_once(used):
    dist.all_reduce(torch.zeros(1 << 20), async_op=True).wait()
    used.set()
    threading.Event().wait()


if "thread" in words:
    used = threading.Event()
    threading.Thread(target=use_once, args=[used], daemon=True).start()
    used.wait()
for _ in range(5 - (rank == 1 and "late" not in words)):
    model(torch.randn(4, 32)).sum().backward()
if "late" in words and rank == 0:  # equal batches, and then work of its own
    time.sleep(4)
if "exit" in words:
    sys.exit("no convergence")
if "stop" in words:
    mt.should_stop()
dist.destroy_process_group()
