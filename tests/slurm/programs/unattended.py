"""A `Run` in the job's directory meets its time limit, then a killed rank, then a NaN batch.

With `--calm`, it meets only the NaN. Rank 0 writes the final weights to weights.pt.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

import mpitrain as mt

sys.path.insert(0, str(Path(__file__).parents[2] / "support"))
from run_programs import Program  # noqa: E402

EPOCHS, KILLED_AT, NAN_AT = 8, (6, 2), (7, 1)


def disturb(epoch, index):
    if os.environ.get("SLURM_RESTART_COUNT", "0") == "0":
        time.sleep(2)  # the limit of one minute comes first
    elif (epoch, index) == KILLED_AT and comm.rank == 1 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def spoil(epoch, index, loss):
    return loss * torch.nan if (epoch, index) == NAN_AT and comm.rank == 1 else loss


if __name__ == "__main__":
    comm = mt.init()
    program = Program(None, distribute=mt.DistributedOptimizer, retries=1)
    weights = program.train(EPOCHS, spoil=spoil, after=None if "--calm" in sys.argv else disturb)
    if comm.rank == 0:
        torch.save(weights, "weights.pt")
