"""A program that knows nothing of mpitrain: it runs until a signal, or a file `go`, arrives.

Arguments: the signals that it handles; `exit=N`: its exit code; `first`: only rank 0 has handlers;
`again`: it goes on after a signal. Rank 0 saves only when the other ranks are about to exit.
"""

import os
import signal
import sys
import time
from pathlib import Path

run, rank, size = (os.environ[name] for name in ("MPITRAIN_RUN_DIR", "RANK", "WORLD_SIZE"))
words, got = sys.argv[1:], []


def handle(number, _):
    os.write(1, f"got {signal.Signals(number).name}\n".encode())
    got.append(number)


for name in words:
    if name.startswith("SIG") and (rank == "0" or "first" not in words):
        signal.signal(signal.Signals[name], handle)
try:
    print("running")
    while not (Path(run, "go").exists() or (got and "again" not in words)):
        time.sleep(0.01)
finally:
    Path(run, f"leaving.{rank}").touch()
    if rank == "0" and not Path(run, "go").exists():
        while "first" not in words and len(list(Path(run).glob("leaving.*"))) < int(size):
            time.sleep(0.01)
        time.sleep(1)  # the save: an mpiexec ends all ranks sooner than that
        print("saved")
        Path(run, "go").touch()
sys.exit(next((int(word[5:]) for word in words if word.startswith("exit=")), 0))
