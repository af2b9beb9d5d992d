"""Checks and times one GPU transport, in ranks that `transports` has launched for it."""

import json
import resource
import socket
import statistics
import sys
import time
from typing import Any

import mpitrain
from mpitrain.cli.doctor import facts, gates, mapping, pointers
from mpitrain.runtime import launch

NBYTES = 25 << 20  # the default bucket size
WARMUP, REPEATS = 2, 9


def check_collectives(comm: Any) -> str:
    """Return the collectives whose results are wrong on this rank, or ''. Collective."""
    import torch

    # Sums of small integers are exact in float32, in any order.
    base = torch.arange(1001 * comm.size).float() % 251
    rank, size = comm.rank, comm.size
    local = (base + rank % 7).to(comm.device)
    total = base * size + sum(r % 7 for r in range(size))
    gathered = torch.stack([base[:1001] + r % 7 for r in range(size)])
    pairs = {
        "all_reduce": (comm.all_reduce(local.clone()), total),
        "reduce_scatter": (comm.reduce_scatter(local.clone()), total.chunk(size)[rank]),
        "all_gather": (comm.all_gather(local[:1001]), gathered),
        "broadcast": (comm.broadcast(local.clone()), base),
    }
    wrong = [name for name, (got, expected) in pairs.items() if not got.cpu().equal(expected)]
    return f"{', '.join(wrong)} on rank {rank}" if wrong else ""


def time_all_reduce(comm: Any) -> list[float]:
    """Return the quartiles of the slowest rank's time for one bucket, in seconds. Collective."""
    import torch

    bucket, seconds = torch.zeros(NBYTES // 4, device=comm.device), []
    for _ in range(WARMUP + REPEATS):
        comm.barrier()
        start = time.perf_counter()
        comm.all_reduce(bucket)
        torch.cuda.synchronize()
        seconds.append(time.perf_counter() - start)
    by_rank = comm.all_gather_object(seconds[WARMUP:])
    return statistics.quantiles(map(max, zip(*by_rank, strict=True)))


def run(name: str) -> None:
    """Try the transport `name`; rank 0 prints what `pointers.answer` reads. Collective."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # some transports are expected to crash
    comm = mpitrain.init(device_backend="nccl" if name == "nccl" else "mpi")
    if comm.device.type != "cuda":
        sys.exit("the trial's rank sees no GPU")
    caller = comm.caller
    caller.aware, caller.mapped = name == "cuda-aware mpi", name == "cuda ipc"
    caller.gates = caller.engine.runner.library if name == "stream waits" else None
    checks = [check_collectives, lambda comm: mapping.trial(comm, lambda x: x.to(comm.device))]
    if caller.gates:
        checks.append(gates.trial)
    for check in checks:
        if wrong := check(comm):  # exit at once: the other ranks may be in the next collective
            print(f"{name}: wrong: {wrong}", flush=True)
            sys.exit(1)
    result = {
        "quartiles": time_all_reduce(comm),
        "ranks": comm.size,
        "hosts": sorted(set(comm.all_gather_object(socket.gethostname()))),
        "gpus": len(set(comm.all_gather_object(facts.torch_facts()["gpus"]))),
    }
    if comm.rank == 0:
        print(f"{name}: right {json.dumps(result)}", flush=True)
    mpitrain.shutdown()


if __name__ == "__main__":
    if sys.argv[1] == "launch":  # only find out whether these ranks form one MPI job
        launch.check_world(launch.load_mpi())
        pointers.say("launch", launch.identity().rank, [])
        launch.finalize()
    else:
        run(sys.argv[1])
