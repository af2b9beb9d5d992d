"""Waits for SIGTERM, without MPI, and then saves for longer than Open MPI's mpiexec waits."""

import signal
import sys
import time

asked = []
signal.signal(signal.SIGTERM, lambda *_: asked.append(1))
print("stepping", flush=True)
for _ in range(10000):
    if asked:
        time.sleep(2.5)
        print("saved", flush=True)
        sys.exit(76)
    time.sleep(0.01)
