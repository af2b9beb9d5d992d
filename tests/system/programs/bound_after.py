"""Repeat collectives after `shutdown`: each call must say so, none may wait."""

import numpy as np

import mpitrain as mt

comm = mt.init(timeout=60)
bound = comm.bind("all_reduce", np.ones(10))
calls = [bound, lambda: comm.all_gather(np.ones(10)), lambda: comm.all_to_all(np.ones(10))]
for call in calls * 2:
    call()
mt.shutdown()
for call in calls * 3:
    try:
        call()
    except mt.errors.UsageError as error:
        print(error, flush=True)
