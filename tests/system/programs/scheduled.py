"""Rank 0 waits for rank 1 in the call that the argument names, until there is a file `go`."""

import os
import sys
import time
from pathlib import Path

import numpy

import mpitrain as mt
from mpitrain.runtime import launch


def hold(call):
    if call == sys.argv[1]:
        print(f"holding {os.getpid()}", flush=True)
        while launch.identity().rank and not Path(launch.launched(), "go").exists():
            time.sleep(0.01)


comm = mt.init()
if sys.argv[1] == "save":
    mt.should_stop()
    print("training", flush=True)
    while not mt.should_stop():
        time.sleep(0.01)
    hold("save")
hold("all_reduce")
comm.all_reduce(numpy.ones(4))
print("finished")
