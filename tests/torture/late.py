"""Twenty short trainings with a rank that is 20 ms late in every step, and twenty without."""

import json
import sys
import time

import numpy as np

import mpitrain
from mpitrain.executors.watchdog.arrivals import slowest

RUNS, STEPS = 20, 40
COMPUTE, LATE = 0.010, 0.020  # seconds per step


def named(comm, late):
    """Return the rank that was found slowest, or None, in a run in which rank `late` is late."""
    waits, gradient, begun = [], np.ones(50_000, np.float32), time.monotonic()
    for _ in range(STEPS):
        end = time.monotonic() + COMPUTE
        while time.monotonic() < end:
            gradient.sum()
        if comm.rank == late:
            time.sleep(LATE)
        arrived = time.monotonic()
        comm.all_reduce(gradient, op="mean")
        waits.append(time.monotonic() - arrived)
    found = slowest(comm.all_gather_object(waits), (time.monotonic() - begun) / STEPS)
    return found and found.rank


comm = mpitrain.init(timeout=60)
late = [named(comm, run % comm.size) for run in range(RUNS)]
punctual = [named(comm, None) for _ in range(RUNS)]
if comm.rank == 0:
    right = sum(rank == run % comm.size for run, rank in enumerate(late))
    json.dump({"right": right, "wrong": RUNS - punctual.count(None)}, sys.stdout)
