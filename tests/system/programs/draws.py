"""Draw a progress bar on rank 0 and leave it half full until a file `go` arrives; or debug."""

import os
import sys
import time
from pathlib import Path

what, rank = sys.argv[1], int(os.environ["RANK"])
run = Path(os.environ["MPITRAIN_RUN_DIR"])


def wait_for(name):
    while not (run / name).exists():
        time.sleep(0.01)


if what == "breakpoint":
    if rank == int(sys.argv[2]):
        answer = 6 * 7
        breakpoint()
        print("continued")
elif what == "dist":
    import torch.distributed as dist

    dist.init_process_group()
    answer = 6 * 7
    dist.breakpoint(int(sys.argv[2]))
    print("continued")
elif rank != int(sys.argv[2]):
    wait_for("speak")
    print("a message")
elif what == "tqdm":
    from tqdm import tqdm

    with tqdm(total=10, mininterval=0, desc="training") as bar:
        bar.update(5)
        wait_for("go")
        bar.update(5)
else:
    from rich.progress import BarColumn, MofNCompleteColumn, Progress

    with Progress("{task.description}", BarColumn(None), MofNCompleteColumn(), expand=True) as bars:
        tasks = [bars.add_task(name, total=10, completed=5) for name in ("training", "testing")]
        wait_for("go")
        for task in tasks:
            bars.update(task, completed=10)
