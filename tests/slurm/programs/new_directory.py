"""Saves in a new directory in every start, as under Hydra's defaults, and is then warned."""

import os
import signal
import tempfile

import torch

import mpitrain as mt

model = torch.nn.Linear(1, 1)
checkpoints = mt.Checkpoints(tempfile.mkdtemp(prefix="outputs-", dir="."))
step = checkpoints.load(model) + 9 - int(os.environ.get("SLURM_RESTART_COUNT", 0))
while not mt.should_stop():
    os.kill(os.getpid(), signal.SIGUSR1)
checkpoints.save(step, model)
