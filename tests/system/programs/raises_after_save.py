"""One rank raises inside a `with Checkpoints` block, after a background save.

raises_after_save.py FOLDER RANK
"""

import sys
import time
from pathlib import Path

import torch

import mpitrain as mt

comm = mt.init()
model = torch.nn.Linear(4, 4)
with mt.Checkpoints(sys.argv[1]) as checkpoints:
    for step in range(1, 5):
        comm.all_reduce(torch.ones(4))
        if step == 2:
            path = Path(checkpoints.save(step, model=model, blocking=False))
            while not path.exists():  # a slow writer would let the others report a deadlock first
                time.sleep(0.05)
        if step == 3 and comm.rank == int(sys.argv[2]):
            raise ValueError("bad batch")
