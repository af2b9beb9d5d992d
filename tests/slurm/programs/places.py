"""Ranks without torch that say where they run and then wait for the file `finish`.

places.py FOLDER    rank 0 appends a line to FOLDER/places.jsonl in every attempt

Rank 0 kills itself at the file `fail`, and raises at `timeout`.
With --snapshots, each node gets a snapshot directory.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from mpitrain.runtime import cleanup, launch

folder = Path(sys.argv[1])
comm = launch.load_mpi().COMM_WORLD
Path(f"/dev/shm/sem.mp-{launch.launch_name()}-{comm.rank}").touch()  # as a DataLoader leaves
if "--snapshots" in sys.argv:
    Path("/dev/shm", f"{cleanup.snapshot_prefix(launch.job_id())}0").mkdir(0o700, exist_ok=True)
    if comm.rank == 0:
        cleanup.record_snapshot_roots(launch.launched(), launch.job_id(), ["/dev/shm"])
place = [os.uname().nodename, os.environ.get("MASTER_ADDR"), os.environ.get("SLURM_NODEID")]
places = comm.gather(place)
if comm.rank == 0:
    with open(folder / "places.jsonl", "a") as file:
        print(json.dumps(places), file=file)
while not (folder / "finish").exists():
    if (folder / "fail").exists() and comm.rank == 0:
        (folder / "fail").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    if (folder / "timeout").exists() and comm.rank == 0:
        raise TimeoutError("as when a host is cut off")
    time.sleep(0.05)
os.unlink(f"/dev/shm/sem.mp-{launch.launch_name()}-{comm.rank}")
launch.finalize()
