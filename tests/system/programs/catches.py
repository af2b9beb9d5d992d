"""Rank 1 catches an error that breaks its communicator and ends; rank 0 still has work to do."""

import os
import sys
import time
from pathlib import Path

import numpy

import mpitrain

comm = mpitrain.init(timeout=5)
caught = Path(os.environ["MPITRAIN_RUN_DIR"], "caught")
if comm.rank == 1:
    try:
        comm.all_reduce(numpy.ones(1))
    except mpitrain.errors.Timeout:
        caught.touch()
else:
    while not caught.exists():
        time.sleep(0.01)
    time.sleep(float(sys.argv[1]))
    print("results")
    try:
        comm.barrier()
    except mpitrain.errors.Error:
        pass
