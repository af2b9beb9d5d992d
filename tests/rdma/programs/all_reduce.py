"""All-reduce with each algorithm; print the RDMA packets that node1 sent."""

import json
import time
from pathlib import Path

import numpy

import mpitrain as mt

COUNTER = Path("/sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts")


def sent_packets():
    comm.barrier()
    time.sleep(0.05)  # the kernel caches the counter
    count = int(COUNTER.read_text())
    comm.barrier()
    return count


def packets_of(algorithm, count):
    values = (numpy.arange(count) % 1021).astype(numpy.float32)
    before = sent_packets()
    total = comm.all_reduce(values + comm.rank, algorithm=algorithm)
    assert numpy.array_equal(total, values * comm.size + sum(range(comm.size))), (algorithm, count)
    return sent_packets() - before


comm = mt.init()
packets = {}
for algorithm in ("ring", "recursive_doubling", "hierarchical"):
    for count in (1, 1001):  # these also set up the connections
        packets_of(algorithm, count)
    packets[algorithm] = packets_of(algorithm, 1 << 20)
if comm.rank == 0:
    print("packets:", json.dumps(packets))
