"""Start as a training program does. With restarts, rank 1 is then killed once."""

import os
import signal

import torch

import mpitrain as mt

comm = mt.init()
attempt = os.environ.get("MPITRAIN_RESTART_COUNT")
print(f"attempt {attempt}: {comm.all_reduce(torch.ones(1)).item()} by {torch.__file__}")
if attempt == "0" and comm.rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
comm.barrier()
