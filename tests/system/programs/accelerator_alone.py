"""Without a GPU, an Accelerator opens a process group and then ignores it."""

import torch
from accelerate import Accelerator

assert Accelerator().num_processes == 1 and torch.distributed.get_world_size() == 2
