"""Fork workers while all-reduces of registered memory are under way; check both sides."""

import mmap
import multiprocessing
import sys
import time

import numpy

import mpitrain as mt
from mpitrain.utils import rdma

FORK = multiprocessing.get_context("fork")

comm = mt.init()
values = (numpy.arange(1 << 18) % 1021).astype(numpy.float32)
buffer, previous = numpy.empty_like(values), values.copy()
comm.all_reduce(previous, algorithm="ring")  # registers it with the device


def check(expected, finish):
    finish.wait()  # the pages stay shared while the rank writes and receives
    sys.exit(0 if numpy.array_equal(previous, expected) else 1)


for step in range(1, 4):
    buffer[:] = values * step + comm.rank
    work, finish = comm.all_reduce(buffer, algorithm="ring", async_op=True), multiprocessing.Event()
    worker = FORK.Process(target=check, args=(previous.copy(), finish))
    worker.start()
    previous[:] = values + step  # copy-on-write of registered pages
    comm.all_reduce(previous, algorithm="ring")
    assert numpy.array_equal(previous, (values + step) * comm.size)
    assert numpy.array_equal(work.result(), values * step * comm.size + sum(range(comm.size)))
    finish.set()
    worker.join()
    assert worker.exitcode == 0


def inherit_then_send():
    """Give the progress thread new memory to register, just before the fork."""
    inherit()
    works.append(comm.all_reduce(fresh, op="max", algorithm="ring", async_op=True))
    time.sleep(1)


fresh, works = numpy.frombuffer(mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE), numpy.float32), []
fresh[:] = values
inherit, rdma.inherit_pinned_memory = rdma.inherit_pinned_memory, inherit_then_send
other_channel = comm.split(0)
if comm.rank % 2:  # its receiver comes later: at a fork, UCX deregisters what is not in flight
    worker = FORK.Process(target=lambda: sys.exit(not numpy.array_equal(fresh, values)))
    worker.start()
    worker.join()
    assert worker.exitcode == 0, "the worker did not inherit the buffer"
other_channel.barrier()
work = works[0] if works else comm.all_reduce(fresh, op="max", algorithm="ring", async_op=True)
deadline = time.monotonic() + 120
while not work.ended:  # `wait` would do the work itself
    assert time.monotonic() < deadline, "the progress thread did not resume"
    time.sleep(0.05)
print(f"workers started by {FORK.get_start_method()}.")
