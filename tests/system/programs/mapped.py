"""All-reduces of a large mapped buffer: a plain one, an interrupted one, and one that times out.

Run it with MPITRAIN_THREAD_LEVEL=single, so that a rank makes progress only when it asks to.
"""

import os
import signal

import pytest

import mpitrain as mt
from mpitrain.errors import Timeout

comm = mt.init()
x = comm.empty(20 << 20).fill_(1)
comm.all_reduce(x)


def start_and_pause():
    work = comm.all_reduce(x, async_op=True)
    for _ in range(3):
        comm.mpi.Barrier()
        assert not work.done()
    return work


work = start_and_pause()
if comm.rank == 0:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        work.wait()
comm.mpi.Barrier()
assert (work.result() == comm.size**2).all() and comm.default_lane.slots[0].in_place == 2

work = start_and_pause()
if comm.rank == 0:
    with pytest.raises(Timeout):
        work.wait(0.3)
    x.fill_(-1)
comm.mpi.Barrier()
for _ in range(1000):  # more than a rank's share has pieces
    work.done()
comm.mpi.Barrier()
if comm.rank == 0:
    print("untouched:", bool((x == -1).all()), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
comm.barrier()
