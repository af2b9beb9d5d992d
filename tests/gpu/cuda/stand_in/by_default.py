"""A plugin for pytest: tests that know nothing of devices make their tensors on the stand-in.

    tests/gpu/cuda/stand_in/run.sh -m mpitrain launch -n 2 -m pytest --with-mpi \\
        -p stand_in.by_default tests/mpi/test_optimizer.py

Tests that call `numpy()` on a tensor fail there, as they would on a GPU.
"""

import torch
from stand_in.kernels import everywhere

everywhere()
torch.set_default_device("cuda")
