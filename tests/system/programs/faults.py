"""A loop of all-reduces in which rank 1 misbehaves at step 20: the first argument says how.

It leaves a file `failing` in the run directory as it does.
"""

import ctypes
import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

import mpitrain as mt
from mpitrain.executors.watchdog.status import read_page

DEADLINE = 10  # seconds: a busy machine may not run a sound rank for some
fault, count = sys.argv[1], int(sys.argv[2])
if fault.endswith("-mapped"):
    import torch  # noqa: F401, before the deadline counts
comm = mt.init(timeout=DEADLINE, debug=fault.endswith("-debug"))
fault = fault.removesuffix("-debug")
mapped = comm.empty(count).numpy() if fault.endswith("-mapped") else None
fault = fault.removesuffix("-mapped")
algorithm = sys.argv[3] if len(sys.argv) > 3 else "auto"
ones = np.ones(count, np.float32)
page = comm.engine.witness._page.path

for step in range(10**9 if fault == "none" else 300):  # none: until somebody kills it
    if step == 20 and comm.rank == 1:
        Path(os.environ["MPITRAIN_RUN_DIR"], "failing").touch()
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        elif fault == "raise":
            raise ValueError("a bad batch")
        elif fault == "exit":
            sys.exit(3)
        elif fault == "stuck":
            ctypes.PyDLL(None).sleep(100)  # in C, with Python's lock held
        elif fault == "skip":
            continue
        elif fault == "root":
            comm.broadcast(ones.copy(), root=1)
        elif fault == "swap":
            comm.all_reduce(ones.copy(), algorithm=algorithm)
            comm.broadcast(ones.copy())
        elif fault == "count":
            comm.all_reduce(np.ones(count // 2, np.float32), algorithm=algorithm)
        elif fault == "dtype":
            comm.all_reduce(np.ones(count, np.float64), algorithm=algorithm)
        elif fault == "op":
            comm.all_reduce(ones.copy(), op="max", algorithm=algorithm)
        elif fault == "busy":
            with comm.announce("a long think"):
                time.sleep(DEADLINE + 5)
        elif fault in ("busy-stop", "busy-kill"):
            with comm.announce("a long think"):
                while (read_page(page) or {}).get("busy") != "a long think":
                    time.sleep(0.05)
                os.kill(os.getpid(), signal.SIGSTOP if fault == "busy-stop" else signal.SIGKILL)
    elif step == 20 and fault == "root":
        comm.broadcast(ones.copy(), root=0)
    elif step == 20 and fault == "swap":
        comm.broadcast(ones.copy())
        comm.all_reduce(ones.copy(), algorithm=algorithm)
    x = np.positive(ones, out=mapped)
    comm.all_reduce(x, algorithm=algorithm)
    assert (x == comm.size).all(), f"a wrong sum at step {step}: {x[:4]}"
print(f"rank {comm.rank} is through", flush=True)
