"""Read a stream that shards itself in DataLoader workers, and print what all ranks have read."""

import os
import sys

import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

offset = 0


def set_offset(worker):
    global offset
    offset = 100 * (worker + 1)


class Stream(IterableDataset):
    def __init__(self, transform):
        self.transform = transform

    def __iter__(self):
        rank = dist.get_rank() if dist.is_initialized() else 0
        yield self.transform(2 * rank + get_worker_info().id)


if __name__ == "__main__":
    dist.init_process_group()
    loader = DataLoader(
        Stream(lambda x: x + offset), batch_size=None, num_workers=2, worker_init_fn=set_offset
    )
    read = [None] * dist.get_world_size()
    dist.all_gather_object(read, list(loader))
    if dist.get_rank() == 0:
        print(read)
    if "fork" in sys.argv:
        for _ in range(2):  # the second fork must not warn again
            if os.fork() == 0:
                os._exit(0)
            os.wait()
