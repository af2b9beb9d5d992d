"""Tells whether the program has an NCCL process group of its own. It does not import torch.

Beside such a group, mpitrain keeps to host staging. NCCL's user guide gives the reasons:

- Two communicators can deadlock unless all GPUs launch their collectives in one order
  ("Using multiple NCCL communicators concurrently"). Our order does not cover the program's group.
- So can NCCL and CUDA-aware MPI ("Inter-GPU Communication with CUDA-aware MPI").

mpitrain's own communicators are not in torch's registry, and so do not count.
"""

import sys

OBSTACLE = "has an NCCL process group of its own, with which mpitrain's could deadlock"


def _sizes() -> list[int]:
    dist = sys.modules.get("torch.distributed")
    if not (dist and dist.is_available() and dist.is_initialized()):
        return []
    from mpitrain.utils import torch_compat

    return [group.size() for group in torch_compat.nccl_groups()]


def program_has_one() -> bool:
    """Return whether this rank is in such a group. Other ranks may be in none."""
    return bool(_sizes())


def all_ranks_have_one(job_size: int) -> bool:
    """Return whether such a group spans the job, so that all ranks give the same answer."""
    return max(_sizes(), default=0) >= job_size
