"""An exit handler from before initialization uses gloo, and rank 0 ends late: PROGRAM TRACE"""

import atexit
import sys
import time

import torch.distributed as dist

import mpitrain as mt
from mpitrain.comm import gloo_exit


@atexit.register
def meet():
    dist.barrier()
    print("met")


gloo_exit.SECONDS = 0.05
dist.init_process_group("gloo")
if mt.init(trace=sys.argv[1]).rank == 0:
    time.sleep(0.5)
