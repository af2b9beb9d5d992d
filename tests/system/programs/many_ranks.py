"""Collectives against formulas, then a late rank, then a failure; without torch.

many_ranks.py FILE: the last rank but one is late until FILE exists. Without FILE, collectives only.
"""

import os
import sys
import time

import numpy as np

import mpitrain as mt

comm = mt.init()
rank, size = comm.rank, comm.size
assert "torch" not in sys.modules


def say(text):
    if rank == 0:
        print(text, flush=True)


def await_late_rank():
    comm.all_reduce(np.zeros(1))


say(f"{size} ranks, by {comm.chosen('all_reduce', 1 << 20)}")
for count in (1, 1500, 50_021):  # one step, one chunk, several chunks
    base = np.arange(count)
    total = base * size + size * (size - 1) // 2
    assert np.array_equal(comm.all_reduce(base + rank), total)
    assert np.array_equal(comm.reduce_scatter(base + rank), np.array_split(total, size)[rank])
    assert np.array_equal(comm.broadcast(base + rank, root=size - 1), base + size - 1)
ranks = np.arange(size)
assert np.array_equal(comm.all_gather(np.array([rank, -rank])), np.stack([ranks, -ranks], 1))
assert np.array_equal(comm.all_to_all(rank * size + ranks), ranks * size + rank)
by_messages = comm.all_reduce(np.array([float(rank)]), "mean", "recursive_doubling")
assert by_messages[0] == (size - 1) / 2
comm.barrier()
space = os.statvfs("/dev/shm")
say(f"collectives are right; {(space.f_blocks - space.f_bfree) * space.f_frsize >> 20} MiB used")

if sys.argv[1:]:
    run_dir, calls, began = os.environ["MPITRAIN_RUN_DIR"], [], time.monotonic()
    sys.addaudithook(
        lambda event, args: (
            event in ("open", "os.remove", "os.listdir", "os.rename")
            and str(args[0]).startswith(run_dir)
            and calls.append(event)
        )
    )
    if rank == size - 2:
        while not os.path.exists(sys.argv[1]):
            time.sleep(0.2)
    await_late_rank()
    seconds, total = time.monotonic() - began, comm.all_reduce(np.array([len(calls)]))[0]
    say(f"{total} calls to the run directory in a stall of {seconds:.1f} s")
    comm.barrier()
    if rank == size // 2 + 1:
        raise ValueError("a bad batch")
    comm.barrier()
