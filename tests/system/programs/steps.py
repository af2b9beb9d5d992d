"""Take steps until asked to stop through the run directory; all ranks stop at the same one.

deaf: they never do. held: not before there is a file `go`.
"""

import os
import sys
import time
from pathlib import Path

from mpi4py import MPI

from mpitrain.runtime.preemption.signals import polling

stop = Path(os.environ["MPITRAIN_RUN_DIR"], "stop")
go = stop.with_name("go" if "held" in sys.argv else "stop")
polling.read(False)  # as `optimizer.stop_requested` does, without the seconds that torch takes
print("stepping", flush=True)
for _ in range(100000):
    asked = MPI.COMM_WORLD.allreduce(
        int(stop.exists() and go.exists() and "deaf" not in sys.argv), MPI.MAX
    )
    if polling.read(bool(asked)):
        print("saved", flush=True)
        break
    time.sleep(0.01)
