"""Save checkpoints, be killed while saving, load: see test_checkpoints.

saves.py DIRECTORY MODE kill RANK K      save step 1, and 2, where RANK dies by SIGKILL at its
                                         K-th write
saves.py DIRECTORY MODE go_on            load; print the step and the numbers found; save the
                                         next step
"""

import os
import signal
import sys

import torch

import mpitrain as mt
from mpitrain.checkpoint.storage import files

directory, mode, what, *numbers = sys.argv[1:]
numbers = [int(number) for number in numbers]
comm = mt.init()
model = torch.nn.ParameterList(torch.zeros(700_000) for _ in range(6))  # some written directly
checkpoints = mt.Checkpoints(directory, mode=mode, keep=3)


def save(step):
    with torch.no_grad():
        for parameter in model:
            parameter.fill_(step)
    checkpoints.save(step, model=model, extra={"step": step})


def die(count):
    """End this process at its `count`-th write from now on, which is not done."""
    real, left = files.write_at, [count]

    def write_at(descriptor, data, offset):
        left[0] -= 1
        if left[0] == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        real(descriptor, data, offset)

    files.write_at = write_at


def load():
    extra = {}
    step = checkpoints.load(model=model, extra=extra)
    found = set(torch.cat(list(model)).unique().tolist())
    if comm.rank == 0:
        print(f"loaded {step} {extra['step']} {sorted(found)}", flush=True)
    return step


if what == "kill":
    rank, count = numbers
    save(1)
    if comm.rank == rank:
        die(count)
    save(2)
else:
    save(load() + 1)
mt.shutdown()
