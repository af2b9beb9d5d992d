"""Sum numbers whose sum depends on the order, short and long; print one sum of each quarter."""

import json

import numpy as np
from mpi4py import MPI

comm = MPI.COMM_WORLD
for count in (1 << 10, 1 << 16):
    x = np.full(count, (1e16, 1.0, -1e16, 1.0)[comm.rank])
    comm.Allreduce(MPI.IN_PLACE, x)
    if comm.rank == 0:
        print(json.dumps(x[count // 8 :: count // 4].tolist()), flush=True)
