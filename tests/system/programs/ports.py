"""Checks which TCP ports each rank listens on, as /proc lists them, around torch.distributed."""

import contextlib
import os
import socket
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain as mt


def listening():
    """Return the (address, port) of this process's listening TCP sockets."""
    own = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            own.add(os.readlink(descriptor))
    found = set()
    for name, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        table = Path("/proc/self/net", name)
        for row in map(str.split, table.read_text().splitlines()[1:] if table.exists() else []):
            if row[3] == "0A" and f"socket:[{row[9]}]" in own:
                address, port = row[1].split(":")
                words = [address[start : start + 8] for start in range(0, len(address), 8)]
                packed = b"".join(int(word, 16).to_bytes(4, sys.byteorder) for word in words)
                found.add((socket.inet_ntop(family, packed), int(port, 16)))
    return found


def check_sum(group, size):
    x = torch.ones(1)
    dist.all_reduce(x, group=group)
    assert x.item() == size


comm = mt.init()
of_mpi = listening()
on_one_node = comm.node_count == 1
if on_one_node:
    dist.init_process_group("gloo")
    served = {each for each in listening() if each[1] == int(os.environ["MASTER_PORT"])}
    assert served == ({("127.0.0.1", int(os.environ["MASTER_PORT"]))} if comm.rank == 0 else set())
    check_sum(None, comm.size)
    comm.barrier()
    dist.destroy_process_group()
    of_mpi = listening()

comm.node_count = max(2, comm.node_count)
dist.init_process_group()
comm.node_count = 1 if on_one_node else comm.node_count
check_sum(dist.new_group(), comm.size)
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))(torch.ones(2)).sum().backward()
assert listening() == of_mpi, "no port until something needs the store"
dist.barrier()

others = dist.new_group(list(range(1, comm.size)), backend="gloo")  # rank 0 is not in it
if comm.rank:
    check_sum(others, comm.size - 1)
dist.barrier()
if comm.rank == 0:
    ((address, _),) = listening() - of_mpi
    print("the store listens on", address)
dist.destroy_process_group()
