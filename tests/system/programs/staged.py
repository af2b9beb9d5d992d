"""Print from where a rank and its children import. In the first attempt rank 1 is then killed."""

import os
import signal
import subprocess
import time
from multiprocessing import get_context
from pathlib import Path

import marker


def show(who):
    print(os.environ["MPITRAIN_RESTART_COUNT"], who, marker.__file__, flush=True)


if __name__ == "__main__":
    show("rank")
    if os.environ["MPITRAIN_RESTART_COUNT"] == "0":
        while not (os.environ["RANK"] == "1" and Path("kill").exists()):
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGKILL)
    worker = get_context("spawn").Process(target=show, args=["worker"])
    worker.start()
    worker.join()
    subprocess.run(["where"], check=True)
