"""Rank 1 loses its snapshots and dies. A process that it has left then tries to commit a save."""

import glob
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from mpitrain.checkpoint.storage import fence
from mpitrain.config import child_environment
from mpitrain.runtime import attempts

DIRECTORIES = ("/nfs3/restarts/nfs3", "/nfs4/restarts/nfs4")
RESUMED, RESULT = Path("/dev/shm/resumed"), Path("/dev/shm/result")  # on rank 1's node


def survive(run_dir, launch):
    """Wait between the check and the rename, and keep the node's cache of both files fresh."""
    attempts.own = attempts.Attempt(run_dir, launch, 0)
    paths = [Path(directory, fence.temporary_name("late")) for directory in DIRECTORIES]
    for path in paths:
        path.touch()
    fence.check("save")
    print("checked", flush=True)
    while not RESUMED.exists():
        Path(run_dir, attempts.CURRENT).exists()
        list(map(os.path.exists, paths))
        time.sleep(0.5)
    renamed = [subprocess.call(["mv", path, path.with_name("late")]) == 0 for path in paths]
    RESULT.write_text(f"survivor: superseded {fence.is_superseded()}, renamed {renamed}")


def fail():
    command = [sys.executable, __file__, *attempts.own[:2]]
    environ = child_environment(without=["MPITRAIN_LAUNCH"])  # hidden from the launcher
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    survivor = subprocess.Popen(command, env=environ, start_new_session=True, **streams)
    assert survivor.stdout.readline() == b"checked\n"
    for directory in glob.glob("/dev/shm/mpitrain-snapshots-*"):
        shutil.rmtree(directory)
    os.kill(os.getpid(), signal.SIGKILL)


def main():
    import torch

    import mpitrain as mt

    comm = mt.init()
    model = torch.nn.Linear(300, 300)
    both = [mt.Checkpoints(directory, local="/dev/shm") for directory in DIRECTORIES]
    for checkpoints in both:
        if attempts.own.number:
            torch.nn.init.zeros_(model.weight)
            assert checkpoints.load(model=model) == 2 and (model.weight == 2).all()
        else:
            torch.nn.init.zeros_(model.bias)
            for step, write in enumerate([checkpoints.save, checkpoints.snapshot], 1):
                torch.nn.init.constant_(model.weight, step)
                write(step, model=model)
    comm.barrier()
    if comm.rank == 1:
        if not attempts.own.number:
            fail()
        RESUMED.touch()
        while not (RESULT.exists() and RESULT.read_text()):
            time.sleep(0.1)
        print(RESULT.read_text())
    comm.barrier()
    for checkpoints in both:
        checkpoints.close()


if __name__ == "__main__":
    survive(*sys.argv[1:]) if sys.argv[1:] else main()
