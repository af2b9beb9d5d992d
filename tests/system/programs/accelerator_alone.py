"""Rank 0 has an Accelerator that ignores its process group, and rank 1 has no group at all."""

import os

import torch

if os.environ["RANK"] == "0":
    from accelerate import Accelerator

    os.environ["WORLD_SIZE"] = "1"  # so that its group does not wait for rank 1
    assert Accelerator().num_processes == 1 and torch.distributed.is_initialized()
