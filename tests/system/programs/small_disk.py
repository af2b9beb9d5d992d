"""Save in file systems of 8 MiB until they are full, or read-only: see test_checkpoints.

small_disk.py DIRECTORY    in a mount namespace of its own; it prints, below the name of each
                           place where it meets the lack of space, what it is told there
"""

import os
import subprocess
import sys

import torch

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.storage import files
from mpitrain.errors import SaveFailed, UsageError

directory = sys.argv[1]
model = torch.nn.Linear(1 << 10, 1 << 9)  # 2 MiB


def until_full():
    """Save until there is no space left, then make some and go on."""
    checkpoints = Checkpoints(directory, keep=None)
    try:
        for step in range(1, 9):
            checkpoints.save(step, model=model)
        sys.exit("8 MiB held 8 checkpoints of 2 MiB")
    except SaveFailed as error:
        print(error)
    found = [name for name in os.listdir(directory) if name.startswith(("step", ".tmp"))]
    assert len(found) >= 2, found
    for name in found:
        verify_file(os.path.join(directory, name))
    assert checkpoints.load(model=model) == len(found)
    os.unlink(os.path.join(directory, "step-00000001.h5"))
    checkpoints.save(9, model=model)


def read_only():
    """Save once, then where nothing can be written."""
    checkpoints = Checkpoints(directory, keep=None)
    checkpoints.save(1, model=model)
    subprocess.run(["mount", "-o", "remount,bind,ro", directory], check=True)
    for each in (checkpoints, Checkpoints(directory)):
        try:
            each.save(2, model=model)
        except (SaveFailed, UsageError) as error:
            print(error)
    assert os.listdir(directory).count("step-00000001.h5") == 1
    assert checkpoints.load(model=model) == 1


for what in ("statvfs", "reserve", "write", "readonly"):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", directory], check=True)
    print(what, flush=True)
    if what == "reserve":
        files.free_bytes = lambda path: 1 << 60
    if what == "write":
        files.reserve = lambda path: None
    read_only() if what == "readonly" else until_full()
