"""Prints the bytes that leave the first node under DDP over gloo, as a share of plain DDP's.

Arguments: the compressors. Each line has the share by the interface, and that by `traffic`.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain as mt

STEPS = 3
COUNTER = Path("/sys/class/net/eth0/statistics/tx_bytes")


def interface_bytes():
    dist.barrier()
    count = int(COUNTER.read_text())
    dist.barrier()
    return count


def bytes_per_step(compressor):
    """Return the interface's least count, since TCP may retransmit, and that of `traffic`."""
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1024, 1024))
    state, counts = compressor and mt.register_compression(model, compressor), []
    for _ in range(STEPS):
        before = interface_bytes()
        model.zero_grad()
        model(torch.randn(2, 1024)).square().mean().backward()
        counts.append(interface_bytes() - before)
    counted = torch.tensor(state.traffic.off_node if state and state.comm.node == 0 else 0)
    dist.all_reduce(counted)
    return min(counts), counted.item() / STEPS


os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
dist.init_process_group("gloo")
dense, _ = bytes_per_step(None)
for name in sys.argv[1:]:
    measured, counted = bytes_per_step(name)
    if dist.get_rank() == 0:
        print(f"{name} {measured / dense:.3f} {counted / dense:.3f}", flush=True)
dist.destroy_process_group()
