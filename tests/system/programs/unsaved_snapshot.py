"""Take a snapshot that cannot be saved at the end: unsaved_snapshot.py FOLDER END.

The save fails while the file FOLDER/full exists. END is `exit`, `close` or `stop`.
"""

import atexit
import errno
import os
import sys
from pathlib import Path

import mpitrain as mt
from mpitrain.checkpoint.storage import files
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome

folder, end = Path(sys.argv[1]), sys.argv[2]


def sync(_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


atexit.register(print, "exit handlers ran")
if launch.launched():
    mt.init()
checkpoints = mt.Checkpoints(folder / "shared", local=folder / "local")
step = checkpoints.load(extra={})
print("loaded", step)
if not step:
    checkpoints.snapshot(20, extra={"result": 42})
if (folder / "full").exists():
    files.sync = sync
if end == "close":
    checkpoints.close()
if end == "stop":
    outcome.write(launch.launched(), outcome.Outcome(outcome.REQUEUE))  # as Ending does
    sys.exit(75)
