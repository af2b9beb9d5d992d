"""Checks and times one GPU transport, in ranks that were launched for it."""

import json
import resource
import socket
import statistics
import sys
import time
from typing import Any, NoReturn

import mpitrain
from mpitrain import config
from mpitrain.cli.transports.launcher import say_right
from mpitrain.comm import device_backend, table
from mpitrain.errors import UsageError
from mpitrain.runtime import launch

# In order of preference at equal speed.
TRANSPORTS = "nccl", "host staging", "stream waits", "cuda-aware mpi", "cuda ipc"
NBYTES = 25 << 20  # the default bucket size
WARMUP, REPEATS = 2, 9
COUNTS = 1, 1 << 10, 1 << 17, 3_000_001  # elements: sent eagerly, by rendezvous, and in segments
GUARD = 8  # elements on both sides of an operand, which must not change
LATE_SECONDS = 0.05
QUEUED_CALLS = 3000  # more than a driver takes without blocking the host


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


def check_lengths(comm: Any) -> str:
    """Return the first wrong sum of several lengths on this rank, or ''. Collective."""
    import torch

    for count in COUNTS:
        for repeat in range(3):  # libraries cache what they have registered or mapped
            numbers = torch.arange(count + 2 * GUARD) % 1000 + repeat
            expected = numbers + comm.rank
            x = expected.to(comm.device, copy=True)
            work = comm.all_reduce(x[GUARD:-GUARD], async_op=True)
            time.sleep(LATE_SECONDS if repeat == 2 else 0)  # so the progress thread calls MPI too
            work.wait()
            expected[GUARD:-GUARD] = numbers[GUARD:-GUARD] * comm.size + sum(range(comm.size))
            if not x.cpu().equal(expected):
                return f"the sum of {8 * count} bytes on rank {comm.rank}, time {repeat + 1}"
    return ""


def check_stream_waits(comm: Any) -> str:
    """Do what `executors.devices.gates` fears while a stream waits; return '' or the fault."""
    import torch

    has_waited = comm.rank > 0
    for repeat in range(5):
        counts = 1, 3_000_001, 1 << 10
        xs = [torch.full((count,), comm.rank + repeat, device=comm.device) for count in counts]
        unused = torch.empty(1 << 24, device=comm.device)
        comm.barrier()
        time.sleep(LATE_SECONDS if comm.rank else 0)
        works = [comm.all_reduce(x, async_op=True) for x in xs]
        works[-1].wait()
        has_waited |= not works[-1].ended  # on a busy node, rank 0 is sometimes the late one
        for _ in range(QUEUED_CALLS if repeat == 0 else 0):
            xs[-1].add_(0)  # torch lets other threads run Python meanwhile
            event = torch.cuda.Event()
            event.record()  # here not in every release, nor in a query
            event.query()
        del unused
        torch.cuda.empty_cache()
        for work in works:
            work.wait()
        torch.cuda.synchronize()
        total = sum(range(comm.size)) + comm.size * repeat
        for x in xs:
            if not (x.cpu() == total).all():
                return f"the sum of {len(x)} numbers on rank {comm.rank}, time {repeat + 1}"
    return "" if has_waited else "no stream has waited on rank 0"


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


def why_unavailable(name: str, comm: Any) -> str:
    """Return why these ranks cannot use the transport `name`, or ''. Collective."""
    from torch.version import hip

    if not all(comm.all_gather_object(comm.device.type == "cuda")):
        return "not all ranks have a GPU"
    if name in TRANSPORTS[2:] and hip:
        return "not supported on ROCm"
    if name == "cuda ipc" and comm.node_count > 1:
        return "the job has several nodes"
    is_native = all(comm.all_gather_object(hasattr(comm.engine.runner, "library")))
    return "they need the native executor" if name == "stream waits" and not is_native else ""


def measure(name: str, comm: Any) -> dict[str, Any]:
    """Return the fields of a `selection.TrialResult`, or exit if a result is wrong. Collective."""
    import torch

    caller = comm.caller
    caller.aware, caller.mapped = name == "cuda-aware mpi", name == "cuda ipc"
    caller.gates = caller.engine.runner.library if name == "stream waits" else None
    for check in check_collectives, check_lengths, *([check_stream_waits] if caller.gates else []):
        if wrong := check(comm):
            fail(name, wrong)
    links = {"intra": comm.size > comm.node_count, "inter": comm.node_count > 1}
    gpu = str(torch.cuda.get_device_properties(comm.device).uuid)
    return {
        "status": "passed",
        "quartiles": time_all_reduce(comm),
        "ranks": comm.size,
        "gpus": len(set(comm.all_gather_object((comm.node, gpu)))),
        "hosts": sorted(set(comm.all_gather_object(socket.gethostname()))),
        "links": [kind for kind, is_used in links.items() if is_used],
        "setup": table.mpi_setup(),
    }


def fail(name: str, cause: object) -> NoReturn:
    """Exit at once: the other ranks may be in the next collective."""
    print(f"{name}: wrong: {cause}", flush=True)
    sys.exit(1)


def run(name: str) -> None:
    """Try the transport `name`; rank 0 prints what `launcher.answer` reads. Collective."""
    import torch  # noqa: F401, so that the rank takes its GPU before MPI starts, as a program does

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # some transports are expected to crash
    config.prefer("TABLE", "none")
    config.prefer("ALLOW_CPU", "1")
    comm = mpitrain.init(device_backend="mpi")
    if cause := why_unavailable(name, comm):
        result = {"status": "skipped", "cause": cause}
    else:
        if name == "nccl":
            try:
                device_backend.start(comm, "nccl")
            except UsageError as error:
                fail(name, error)
        result = measure(name, comm)
    if comm.rank == 0:
        say_right(name, json.dumps(result))
    mpitrain.shutdown()


if __name__ == "__main__":
    if sys.argv[1] == "launch":  # only find out whether these ranks form one MPI job
        launch.check_world(launch.load_mpi())
        if launch.identity().rank == 0:
            say_right("launch")
        launch.finalize()
    else:
        run(sys.argv[1])
