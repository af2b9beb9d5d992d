"""Fork workers while all-reduces of registered memory are under way; check both sides."""

import multiprocessing
import sys

import numpy

import mpitrain as mt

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
    worker = multiprocessing.Process(target=check, args=(previous.copy(), finish))
    worker.start()
    previous[:] = values + step  # copy-on-write of registered pages
    comm.all_reduce(previous, algorithm="ring")
    assert numpy.array_equal(previous, (values + step) * comm.size)
    assert numpy.array_equal(work.result(), values * step * comm.size + sum(range(comm.size)))
    finish.set()
    worker.join()
    assert worker.exitcode == 0
print(f"workers started by {multiprocessing.get_start_method()}.")
