"""DDP over gloo. Rank 1 is killed, and ends only after rank 0 has failed for the loss of it.

So does a rank whose GPU memory takes the kernel long to free.
"""

import contextlib
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain as mt

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
while not mt.should_stop():
    if dist.get_rank() == 1:
        with contextlib.suppress(RuntimeError):  # at a timeout gloo closes its connections
            dist.irecv(torch.zeros(1), 0, tag=1).wait(timedelta(milliseconds=1))
        while not Path(os.environ["MPITRAIN_RUN_DIR"], "failed.0").exists():
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    model(torch.ones(4)).sum().backward()
