"""A program that starts workers and does not guard what it does from them."""

from torch.utils.data import DataLoader

import mpitrain as mt

comm = mt.init()
print(next(iter(DataLoader(range(8), num_workers=1, multiprocessing_context="forkserver"))))
