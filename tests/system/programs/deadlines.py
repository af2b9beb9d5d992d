"""Rank 1 keeps MPI_Init or MPI_Finalize from returning, or works on after the shutdown."""

import atexit
import sys
import time

import mpitrain as mt
from mpitrain.runtime import launch, mpi_lifecycle

how, rank = sys.argv[1], launch.identity().rank
atexit.register(print, "exit handler")
if how == "init":
    mpi_lifecycle.MIN_INIT_SECONDS = 0
    time.sleep(150 * rank)
mt.init(timeout=2 if how == "init" else 150)
if how == "finalize" and rank == 1:
    from mpi4py import MPI

    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: time.sleep(150)), 0)
if how == "works":
    mt.shutdown()
    time.sleep(6 * rank)
if "raises" in sys.argv:
    mt.shutdown()
    assert rank != 0
if how == "direct":
    mt.shutdown()
    if rank == 0:
        launch.load_mpi().Finalize()
print("finished")
