"""Asks should_stop in every step, without torch: stops.py HOW RUN_DIR. HOW says what happens."""

import os
import signal
import subprocess
import sys
import time

import mpitrain as mt
from mpitrain.comm.stopping import begin_training

how, run_dir = sys.argv[1:]
comm = mt.init()
if how == "limit":
    os.environ["MPITRAIN_JOB_END"] = str(int(time.time()) + 60)
ending = begin_training() if how in ("last step", "no progress") else None
should_stop = ending.should_stop if ending else mt.should_stop
if how == "no progress":
    ending.resumed(4)

for step in range(5 if how == "finish" else 10000):
    if step == 3 and comm.rank == comm.size - 1:
        if how == "asked":
            subprocess.run([sys.executable, "-m", "mpitrain", "jobs", "stop", run_dir], check=True)
        elif how != "finish":
            os.kill(os.getpid(), signal.SIGTERM if how == "terminated" else signal.SIGUSR1)
    time.sleep(0.01)
    if should_stop():
        assert comm.all_gather_object(step) == [step] * comm.size
        if how == "failed save":
            raise OSError("the disk is full")
        break

if how == "last step":
    ending.end_training(finished=True)
