"""Chooses the GPU or the CPU for the examples that use torch.distributed."""

import os

import torch


def choose_device() -> torch.device:
    """Select and return this rank's NVIDIA or AMD GPU, or the CPU unless each rank has its own.

    NCCL cannot share a GPU between ranks. Your own loop can, and needs only `comm.device`.
    """
    gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    local_rank = int(os.environ.get("LOCAL_RANK", 0))
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", 0))  # plain mpirun and srun set neither
    if 0 < local_size <= gpus:
        torch.cuda.set_device(local_rank)
        return torch.device("cuda", local_rank)
    if gpus and local_rank == 0:
        print(f"training on the CPU; for one rank per visible GPU, use `mpitrain launch -n {gpus}`")
    return torch.device("cpu")
