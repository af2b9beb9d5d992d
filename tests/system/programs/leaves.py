"""Share memory and semaphores with others, leave their names in shares.R, and be killed."""

import multiprocessing
import os
import re
import signal
import time
from pathlib import Path

import mpitrain as mt

if __name__ == "__main__":
    comm = mt.init()
    queue = multiprocessing.get_context("forkserver").Queue()  # its semaphores keep their names
    multiprocessing.Process(target=time.sleep, args=(60,), daemon=True).start()
    mapped = re.findall(r"(/dev/shm/\S+)$", Path("/proc/self/maps").read_text(), re.MULTILINE)
    semaphores = [
        f"/dev/shm/sem.{lock._semlock.name[1:]}"
        for lock in (queue._rlock, queue._wlock, queue._sem)
    ]
    assert all(map(os.path.exists, semaphores))
    Path(os.environ["MPITRAIN_RUN_DIR"], f"shares.{comm.rank}").write_text(
        " ".join([*set(mapped), *semaphores])
    )
    comm.barrier()
    if comm.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(60)
