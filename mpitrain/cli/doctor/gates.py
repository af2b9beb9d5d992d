"""Whether a device's streams can wait for the host, which exchanges meanwhile: tried in processes.

    mpitrain launch -n 2 -m mpitrain.cli.doctor.gates       the trial itself

`executors.gates` says what may go wrong: the trial frees memory, records events and waits for the
device while a stream waits for the host. `mpitrain tune` notes in its table whether the sums were
right; a trial that hangs is ended, and is not. Never run on a GPU.
"""

import sys
import time

from mpitrain.cli.doctor import pointers
from mpitrain.utils import resources

WHAT = "streams that wait for the host"
COUNTS = (1, 3_000_001, 1 << 10)   # elements: the last that is sent is the first that is awaited
REPEATS = 5
LATE = 0.05     # seconds by which rank 1 comes later
BEHIND = 3000   # calls that wait behind a stream: more than a driver takes without waiting itself


def works(tell=print):
    """Say whether the trial is right. Starts two ranks on this node, where there is a GPU."""
    if not pointers.gpu_files():
        return False
    right, said = pointers.answer(pointers.command(0, __name__), what=WHAT)
    tell(f"{WHAT}: {said}")
    return right


def trial(comm):
    """Sum over the ranks while streams wait; return '' or what was wrong. Collective."""
    import torch

    comm.all_reduce(torch.zeros(1, device=comm.device))  # makes what is made once
    waited = comm.rank > 0
    for repeat in range(REPEATS):
        xs = [torch.full((count,), comm.rank + repeat, device=comm.device) for count in COUNTS]
        unused = torch.empty(1 << 24, device=comm.device)
        comm.barrier()
        time.sleep(LATE if comm.rank else 0)
        works = [comm.all_reduce(x, async_op=True) for x in xs]
        works[-1].wait()
        waited |= not works[-1].ended  # on a busy node, rank 0 is sometimes the late one
        for _ in range(BEHIND if repeat == 0 else 0):
            xs[-1].add_(0)                # torch lets other threads run Python meanwhile
            event = torch.cuda.Event()
            event.record()                # here not in every release, nor in a query
            event.query()
        del unused
        torch.cuda.empty_cache()
        for work in works:
            work.wait()
        torch.cuda.synchronize()
        total = comm.size * (comm.size - 1) // 2 + comm.size * repeat
        for x in xs:
            if not (x.cpu() == total).all():
                return f"the sum of {len(x)} numbers on rank {comm.rank}, time {repeat + 1}"
    return "" if waited else "no stream has waited on rank 0"


def report(comm):
    """Run the trial and print its answer, on rank 0. Collective."""
    caller = comm.caller
    caller.aware = caller.mapped = False
    caller.gates = getattr(caller.engine.runner, "library", None)
    if not caller.gates:
        sys.exit(f"it takes the native part: {resources.how_to_build()}")
    pointers.say(WHAT, comm.rank, comm.all_gather_object(trial(comm)))


if __name__ == "__main__":
    import mpitrain

    made = mpitrain.init(device_backend="mpi")
    if made.device.type != "cuda":
        sys.exit("no GPU that torch can use")
    report(made)
    mpitrain.shutdown()
