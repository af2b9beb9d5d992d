"""Rank 0 leaves in the way that is named; what it leaves the others in would last for long.

Run as a plain script: an uncaught exception meets no `mpitrain.start` that would end all ranks.
As it leaves, it writes what it was told into the file $LEAVING.
"""

import importlib
import os
import signal
import sys
import threading
import time
from pathlib import Path

import numpy

import mpitrain
from mpitrain.executors.engine import engine

LONG = 150  # seconds


def leaving(text=""):
    Path(os.environ["LEAVING"]).write_text(text)


how = sys.argv[1]
if "mpi4py" in sys.argv[2:]:
    importlib.import_module("mpi4py.MPI")  # as many programs do: then mpi4py ends MPI itself
comm = mpitrain.init(timeout={"shutdown": 6, "busy": 6}.get(how, LONG))
if how == "uncaught":
    if comm.rank == 0:
        leaving()
        raise ValueError("a bad batch")
    comm.barrier()  # which the barrier of a regular end would answer
    comm.barrier()
elif how == "shutdown":
    if comm.rank == 0:
        try:
            comm.barrier()
        except mpitrain.errors.Timeout:
            leaving()
            mpitrain.shutdown()
            sys.exit(3)
    time.sleep(LONG)
elif how == "interrupt":
    if comm.rank == 0:

        def interrupt():
            while not comm.default_lane.active:
                time.sleep(0.001)
            os.kill(os.getpid(), signal.SIGINT)

        engine.SLICE = 2.0  # a blocking call begins with so many seconds on its own
        threading.Thread(target=interrupt).start()
        try:
            comm.barrier()
        except KeyboardInterrupt:
            told = []
            for _ in range(2):
                try:
                    comm.barrier()
                except mpitrain.errors.Broken as error:
                    told.append(str(error))
            leaving("\n".join(told))
            sys.exit(130)
    time.sleep(LONG)
elif how == "busy":
    if comm.rank == 0:
        time.sleep(15)  # evaluates, say, and takes longer than the deadline
        print("results", flush=True)
elif how == "fork":
    if os.fork() == 0:
        sys.exit(0)
    os.wait()
    print(comm.all_reduce(numpy.ones(1))[0], flush=True)
