"""Say which GPU this rank takes, of as many as torch is made to believe in, and when."""

import os
import sys
import threading

import torch

count, taken = int(sys.argv[1]), []


def begun():
    """Say whether MPI has begun."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and mpi.Is_initialized()


def set_device(device):
    """Record the program's call. mpitrain's own threads make theirs at any time."""
    if threading.current_thread() is threading.main_thread():
        taken.append((device, begun()))


torch.cuda.is_available = lambda: True
torch.cuda.device_count = lambda: count
torch.cuda.is_initialized = lambda: False
torch.cuda.set_device = set_device

import mpitrain  # noqa: E402

comm = mpitrain.init()
((device, late),) = taken
assert comm.split(0).device == comm.device == device
os.write(1, f"rank {comm.rank} {device} {'after' if late else 'before'} MPI\n".encode())
