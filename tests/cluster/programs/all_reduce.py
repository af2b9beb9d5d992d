"""Time all-reduces, algorithms interleaved. Arguments: nbytes, times, dtype, algorithms.

Rank 0 prints JSON: {algorithm: [seconds of each]}, seconds of the slowest rank. A first round,
which makes plans and connections, is not reported; every result is checked.
"""

import json
import sys
import time

import numpy

import mpitrain


def empty(nbytes, name):
    """Return a flat buffer. Importing torch takes longer than most runs."""
    if name in numpy.sctypeDict:
        return numpy.empty(max(1, nbytes // numpy.dtype(name).itemsize), name)
    import torch

    dtype = getattr(torch, name)
    return torch.empty(max(1, nbytes // dtype.itemsize), dtype=dtype)


def main():
    x, times, algorithms = empty(int(sys.argv[1]), sys.argv[3]), int(sys.argv[2]), sys.argv[4:]
    comm = mpitrain.init(timeout=100)
    seconds = {algorithm: [] for algorithm in algorithms}
    for number in range(times + 1):
        for algorithm in algorithms:
            x[:] = comm.rank + 1
            comm.barrier()
            begun = time.perf_counter()
            comm.all_reduce(x, algorithm=algorithm)
            took = numpy.array([time.perf_counter() - begun])
            assert (x == comm.size * (comm.size + 1) // 2).all(), algorithm
            comm.all_reduce(took, "max")
            if number:
                seconds[algorithm].append(float(took[0]))
    if comm.rank == 0:
        print(json.dumps(seconds))
    mpitrain.shutdown()


main()
