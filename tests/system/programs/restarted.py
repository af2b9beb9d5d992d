"""Sum the steps with plain mpi4py and a checkpoint of its own; rank 1 suffers the given faults.

restarted.py FOLDER FAULT@STEP ...     one fault for each attempt
"""

import os
import signal
import sys
import time
from pathlib import Path

from mpi4py import MPI

import mpitrain as mt

folder, faults = Path(sys.argv[1]), sys.argv[2:]
comm, attempt = MPI.COMM_WORLD, int(os.environ.get("MPITRAIN_RESTART_COUNT", 0))
fault, _, when = (faults[attempt] if attempt < len(faults) else "").partition("@")


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def suffer():
    if fault in ("raise", "raise-untold"):
        raise ValueError("bad batch")
    if fault.startswith("exit"):
        sys.exit(int(fault.removeprefix("exit")))
    if fault == "wait":
        print("waiting", flush=True)
        time.sleep(300)
    os.kill(os.getpid(), getattr(signal, fault))


old = [path.name for path in folder.glob("pid-*") if is_running(path.name.removeprefix("pid-"))]
comm.Barrier()
(folder / f"pid-{os.getpid()}").write_bytes(Path("/proc/self/environ").read_bytes())
saved = folder / "saved"
first, total = map(int, saved.read_text().split()) if saved.exists() else (0, 0)
if comm.rank == 0:
    with open(folder / "starts", "a") as starts:  # output may be lost when the ranks are killed
        is_standby = "colorsys" in sys.modules
        print(f"attempt {attempt} from {first}, old {old}, standby {is_standby}", file=starts)
for step in range(first, 10):
    if fault != "raise-untold":
        mt.note_step(step)
    total += comm.allreduce(step)
    if comm.rank == 0 and step % 2:
        (folder / "new").write_text(f"{step + 1} {total}")
        (folder / "new").replace(saved)
    comm.Barrier()
    if comm.rank == 1 and when == str(step):
        suffer()
    comm.Barrier()
if comm.rank == 0:
    print(f"total {total}")
