"""The ranks given as arguments never come to init; `absent.py asked 1`: when the others ask for it.

They have begun together: what counts is not when their processes did.
"""

import sys
import time

from mpi4py import MPI

import mpitrain as mt
from mpitrain.comm import roll_call

TIMEOUT = 4
when, *ranks = sys.argv[1:]
roll_call.PATIENCE = 60 if when == "asked" else 5  # a busy machine may let an answer come late
MPI.COMM_WORLD.Barrier()
if str(MPI.COMM_WORLD.Get_rank()) in ranks:
    while when != "asked" or not MPI.COMM_WORLD.Iprobe(MPI.ANY_SOURCE, roll_call.QUESTION):
        time.sleep(0.01)
comm = mt.init(timeout=TIMEOUT)
print(f"rank {comm.rank} is in", flush=True)
