"""Rank 1 is killed while its forked worker lives on. The others compute, and notice nothing."""

import os
import signal
import time

import mpitrain as mt

comm = mt.init()
if os.fork() == 0:
    os.close(1)  # an mpiexec waits for all that can still print
    os.close(2)
    time.sleep(120)
    os._exit(0)
comm.barrier()
if comm.rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(100)
print("not ended", flush=True)
