"""Print where this rank runs, a variable of the launcher's shell, and a sum over all ranks."""

import os

import numpy

import mpitrain

comm = mpitrain.init()
print(
    os.uname().nodename,
    os.environ["LOCAL_RANK"],
    os.environ["MINE"],
    comm.all_reduce(numpy.array([comm.rank + 1]))[0],
)
