"""Handles no signal and saves nothing. Its files: see `support.readme`."""

import os
import time
from pathlib import Path

with open("ranks", "a") as file:
    names = ("SLURM_STEP_ID", "MPITRAIN_RUN_DIR", "CUDA_VISIBLE_DEVICES")
    print(*(os.environ.get(name) for name in names), file=file)
if os.environ["RANK"] == "0":
    with open("starts", "a") as file:
        print(0, file=file)
while not os.path.exists("fast"):
    time.sleep(0.1)
Path("result").write_bytes(b"finished")
