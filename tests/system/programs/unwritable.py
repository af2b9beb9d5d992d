"""Use a directory that is read-only, then full. Run in a mount namespace of its own."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from mpitrain.checkpoint import Checkpoints
from mpitrain.cli import inspect
from mpitrain.errors import SaveFailed

disk, model = Path(sys.argv[1], "disk"), torch.nn.Linear(100, 100)
disk.mkdir()
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", disk], check=True)
with Checkpoints(disk) as checkpoints:
    checkpoints.save(1, model=model)

subprocess.run(["mount", "-o", "remount,bind,ro", disk], check=True)
with Checkpoints(disk) as checkpoints:
    assert checkpoints.load(model=model) == 1
    with pytest.raises(SaveFailed, match=f"{disk}' cannot be written: read-only"):
        checkpoints.save(2, model=model)
    subprocess.run(["mount", "-o", "remount,bind,rw", disk], check=True)
    checkpoints.save(2, model=model)

with contextlib.suppress(OSError):
    (disk / "fill").write_bytes(bytes(4 << 20))
with Checkpoints(disk, local=disk.parent) as checkpoints:
    with pytest.raises(SaveFailed, match=f"no space left on device: '{disk}/"):
        checkpoints.snapshot(3, model=model)
os.truncate(disk / "fill", (disk / "fill").stat().st_size - 8192)  # an export fails midway
for option in ("--torch", "--safetensors"):
    assert inspect.main(["export", option, f"{disk}/out", str(disk)]) == 1
    assert not list(disk.glob("out*"))
