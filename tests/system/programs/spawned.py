"""Starts its own workers with torch.multiprocessing, and does not use mpitrain."""

import os
import tempfile

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

SIZE = 2


def check(expected_rank, *backend, **options):
    dist.init_process_group(*backend, **options)
    x = torch.tensor([expected_rank + 1])
    dist.all_reduce(x)
    assert (dist.get_rank(), dist.get_world_size(), x.item()) == (expected_rank, SIZE, 3)
    assert "cpu:gloo" in dist.get_backend_config()
    dist.destroy_process_group()


def work(rank, ports, folder):
    check(rank, init_method=f"file://{folder}/store", rank=rank, world_size=SIZE)
    # The parent serves the stores, so that no other test can take their ports.
    os.environ.update(
        MASTER_ADDR="127.0.0.1", MASTER_PORT=ports[0], TORCHELASTIC_USE_AGENT_STORE="True"
    )
    check(rank, dist.get_default_backend_for_device("cpu"), rank=rank, world_size=SIZE)
    os.environ.update(MASTER_PORT=ports[1])
    check(rank, rank=rank, world_size=SIZE)
    os.environ.update(MASTER_PORT=ports[2], RANK=str(rank), WORLD_SIZE=str(SIZE))
    check(rank)


if __name__ == "__main__":
    for method in os.environ["METHODS"].split():
        stores = [dist.TCPStore("127.0.0.1", 0, is_master=True) for _ in range(3)]
        with tempfile.TemporaryDirectory() as folder:
            mp.start_processes(
                work, ([str(store.port) for store in stores], folder), SIZE, start_method=method
            )
    print("spawned ok")
