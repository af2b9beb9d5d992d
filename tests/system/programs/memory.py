"""Train for some steps and print the peak of this rank's memory: memory.py plain|SCHEDULE.

PSS: what is shared counts once over all ranks. The peak is the kernel's own high-water mark of RSS,
less what sharing takes off it at the end. plain: torch without mpitrain.
"""

import sys
from pathlib import Path

import torch
from mpi4py import MPI

import mpitrain as mt

LAYERS, WIDTH, STEPS = 12, 1024, 8


def field(file, name):
    """Return a value of a file in /proc/self, in MiB."""
    lines = Path("/proc/self", file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:")) / 1024


mode = sys.argv[1]
comm = MPI.COMM_WORLD if mode == "plain" else mt.init().mpi
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
optimizer = torch.optim.AdamW(model.parameters())
if mode != "plain":
    optimizer = mt.DistributedOptimizer(optimizer, model, schedule=mode)
x = torch.randn(4, WIDTH)
for _ in range(STEPS):
    optimizer.zero_grad(set_to_none=False)
    model(x).square().mean().backward()
    optimizer.step()
if mode != "plain":
    optimizer.synchronize()
comm.Barrier()  # all are as large as they get: what is shared is shared by all
shared = field("smaps_rollup", "Rss") - field("smaps_rollup", "Pss")
peak = comm.allgather(field("status", "VmHWM") - shared)
if comm.rank == 0:
    state = 2 * sum(p.nbytes for p in model.parameters()) / 2**20
    print(f"peak {sum(peak):.0f} state {comm.size * state:.0f}", flush=True)
