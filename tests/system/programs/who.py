"""Print what the start module tells a program, and what MPI says."""

import multiprocessing
import os
import sys

from mpi4py import MPI

names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
said = (
    *(os.environ[name] for name in names),
    MPI.COMM_WORLD.rank,
    MPI.COMM_WORLD.size,
    multiprocessing.get_start_method(),
    os.environ["OMP_NUM_THREADS"],
    bool(os.environ["MASTER_ADDR"] and int(os.environ["MASTER_PORT"])),
    __name__,
    *sys.argv[1:],
)
line = " ".join(map(str, said)) + "\n"
os.write(1, line.encode())  # at once: another rank's line must not fall between
