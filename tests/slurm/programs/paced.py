"""jobs/train_text.py at a walk: PACE seconds a step until the job is restarted, then at full speed.

So that a fault comes in the middle of the run on any machine. The bits are those of train_text.
Step number HOLD is never made: it waits for the fault. MPI begins in memory full of text, as in a
program that has read much: see `mpitrain.runtime.pmi_proxy`.
"""

import ctypes
import itertools
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "jobs"))
import train_text  # noqa: E402

pace = 0.0 if int(os.environ.get("SLURM_RESTART_COUNT", 0)) else float(os.environ.get("PACE", 0))
hold, steps = int(os.environ.get("HOLD", 0)), itertools.count(1)
step_of_train_text = train_text.train_step


def train_step(*arguments, **options):
    """Wait, then do what train_text does."""
    time.sleep(pace if next(steps) != hold else 1000)
    return step_of_train_text(*arguments, **options)


def leave_text():
    """Leave holes of many sizes between pieces of text."""
    library = ctypes.CDLL(None)
    library.malloc.restype, library.free.argtypes = ctypes.c_void_p, [ctypes.c_void_p]
    sizes = [300 + 37 * number % 4000 for number in range(20_000)]
    pieces = [library.malloc(size) for size in sizes]
    for piece, size in zip(pieces, sizes, strict=True):
        ctypes.memset(piece, ord("a"), size)
    for piece in pieces[::2]:
        library.free(piece)


train_text.train_step = train_step
if __name__ == "__main__":  # not in the workers of a DataLoader
    leave_text()
    sys.exit(train_text.main())
