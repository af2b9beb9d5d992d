"""Whether the ranks of a node can read each other's device memory: tried in child processes.

    mpitrain launch -n 2 -m mpitrain.cli.doctor.mapping       the trial itself

A rank for each GPU, for not every two need have a way. It is what training would do, see
`executors.mapped`, with sums that are known. `mpitrain tune`
notes in its table whether they were right. Never run on a GPU.
"""

import sys

from mpitrain.cli.doctor import pointers

WHAT = "mapped device memory"
COUNTS = (1, 1 << 10, 1 << 20, 3_000_001)   # elements: in one segment and in several
REPEATS = 3


def works(job_nodes, tell=print):
    """Say whether the trial is right. Starts ranks, where there is a GPU.

    job_nodes: of the batch job, 0 outside of one.
    """
    gpus = pointers.gpu_files()
    if not gpus:
        return False
    command = pointers.command(min(job_nodes, 1), __name__, max(2, gpus))
    right, said = pointers.answer(command, what=WHAT)
    tell(f"{WHAT}: {said}")
    return right


def trial(comm, on_device):
    """Sum over the ranks by way of windows; return '' or what was wrong. Collective.

    on_device: what brings a tensor to this rank's device.
    """
    import torch

    for count in COUNTS:
        for repeat in range(REPEATS):
            numbers = torch.arange(count, dtype=torch.int64) % 1000 + repeat
            x = on_device(numbers + comm.rank)
            comm.all_reduce(x)
            if not torch.equal(x.cpu(), numbers * comm.size + comm.size * (comm.size - 1) // 2):
                return f"the sum of {8 * count} bytes on rank {comm.rank}, time {repeat + 1}"
    return ""


def report(comm, on_device):
    """Run the trial and print its answer, on rank 0. Collective."""
    comm.caller.mapped = True
    pointers.say(WHAT, comm.rank, comm.all_gather_object(trial(comm, on_device)))


if __name__ == "__main__":
    import mpitrain

    made = mpitrain.init(device_backend="mpi")
    if made.device.type != "cuda":
        sys.exit("no GPU that torch can use")
    report(made, lambda tensor: tensor.to(made.device))
    mpitrain.shutdown()
