"""Programs with `mt.Run` whose ends need a process of their own: run_entries.py CASE DIRECTORY."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain as mt

sys.path.insert(0, str(Path(__file__).parents[2] / "support"))
from run_programs import Program  # noqa: E402


def ddp(directory):
    """Without MPI. In the first start, rank 1 gets a warning in the second epoch."""
    dist.init_process_group("gloo")
    program = Program(directory, wrap=torch.nn.parallel.DistributedDataParallel)
    is_warned = program.run.step == 0 and dist.get_rank() == 1

    def warn(*place):
        if is_warned and place == (1, 0):
            signal.raise_signal(signal.SIGUSR1)

    torch.save(program.train(6, after=warn), f"{directory}/weights-{dist.get_rank()}.pt")
    assert "mpi4py.MPI" not in sys.modules
    dist.destroy_process_group()


def leaves(directory):
    """Make 7 steps, and call nothing more. Rank 0 still holds its loop at the exit."""
    comm = mt.init()
    program = Program(directory, distribute=mt.DistributedOptimizer, steps=100)
    batches = program.run.batches(program.data, global_batch=12)
    for _ in range(7):
        x, y, _ = next(batches)
        program.loss(x, y, 0, None).backward()
        program.optimizer.step()
    return batches if comm.rank == 0 else None


def warned_with_workers(directory):
    """Slurm signals every process: also the worker, its fork server and the resource tracker."""
    os.setpgrp()
    program = Program(directory)

    def warn(*place):
        if place == (0, 1):
            os.killpg(0, signal.SIGUSR1)
            time.sleep(0.2)  # for the others to die of it

    program.train(6, after=warn, num_workers=1, multiprocessing_context="forkserver")


if __name__ == "__main__":
    held = globals()[sys.argv[1]](sys.argv[2])
