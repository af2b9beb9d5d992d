"""Without a GPU, an Accelerator with its defaults spans the ranks."""

import torch
from accelerate import Accelerator

accelerator = Accelerator()
assert accelerator.gather(torch.tensor([accelerator.process_index])).tolist() == [0, 1]
accelerator.end_training()
