"""Runs checks of `doctor --train`, in ranks that `training` has launched for them.

Torch is imported late, so that a deadline covers the import.
"""

import faulthandler
import json
import os
import resource
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import mpitrain
from mpitrain import config
from mpitrain.cli.bench import peers, step
from mpitrain.cli.common.statistics import median, quartiles, ratios
from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.transports.launcher import say_right
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import filesystem

Result = tuple[str, str]  # the verdict and its reason; only rank 0's counts
RECIPE = "lean_diloco"
ONE_BIT_METHODS = RECIPE, "one_bit_diloco"
BENCH = f"step --schedule wait_free --bucket-bytes 4M --methods int8,{RECIPE}"
ROUNDS = 8  # of one step each, so they hold two whole rounds of RECIPE


def _plural(count: float, noun: str) -> str:
    return f"{count:g} {noun}" + "s" * (count != 1)


def check_init(comm: Any) -> Result:
    import torch

    name = torch.cuda.get_device_name() if comm.device.type == "cuda" else comm.device.type
    devices = ", ".join(sorted(set(comm.all_gather_object(name))))
    where = f"{_plural(comm.size, 'rank')} on {_plural(comm.node_count, 'node')} with {devices}"
    return "PASS", f"{where}; the own loop uses {comm.device_backend}"


def check_process_group(comm: Any) -> Result:
    """Start the default group unless it exists. NCCL connects in the first collective."""
    import torch
    import torch.distributed as dist

    if not dist.is_initialized():
        gpu = comm.device if comm.device.type != "cpu" else None
        dist.init_process_group(dist.get_default_backend_for_device(comm.device), device_id=gpu)
    dist.all_reduce(total := torch.ones(1, device=comm.device))
    verdict = "PASS" if total.item() == comm.size else "FAIL"
    counted = _plural(total.item(), "rank")
    return verdict, f"an all-reduce over {dist.get_backend()} counts {counted}"


def check_step_time(comm: Any) -> Result:
    from mpitrain.cli.bench import ways

    if comm.size == 1 or comm.device.type not in ("cpu", "cuda"):
        return "SKIP", "needs several ranks, and gloo or NCCL"
    if comm.device.type == "cuda":
        check_process_group(comm)
        backend, options = "NCCL", "--model gpt_small --device gpu --peers ddp_nccl:4M"
    else:
        peers.end(comm)  # the benchmark makes gloo the default group
        # With the batch of a GPU, the steps on busy CPUs could be taken for a hang.
        backend, options = "gloo", "--model gpt_small_1 --peers ddp:4M"
    _, _, *timed = ways.made(step.check(f"{BENCH} {options}".split()), comm)
    timed[2].step()  # with this one, the warm-up of RECIPE includes a round
    dense, int8, recipe, peer = step.measured(comm, timed, ROUNDS, 1).values()
    found = f"DDP over {backend} {1e3 * median(peer):.1f} ms"
    for name, seconds in ("own loop", dense), ("with int8", int8):
        low, high = quartiles(factors := ratios(seconds, peer))
        found += f"; {name} {median(factors):.2f} x that (quartiles {low:.2f} to {high:.2f})"
    # A median would leave out the steps that end a round.
    return "PASS", f"{found}; with {RECIPE} {sum(recipe) / sum(peer):.2f} x that (mean)"


def check_triton(comm: Any) -> Result:
    from mpitrain.compressors import fused

    own = [(_name_of(kernels), usable) for (kernels, *_), usable in fused.checked_kernels.items()]
    by_rank = comm.all_gather_object(own)
    if comm.device.type != fused.DEVICE_TYPE:
        return "SKIP", "not used: no NVIDIA or AMD GPU"
    if not config.environment().triton:
        return "SKIP", "not used: MPITRAIN_TRITON=0"
    if not find_spec("triton"):
        return "SKIP", "not used: triton is not installed"
    for rank, tried in enumerate(by_rank):
        if failed := [name for name, usable in tried if not usable]:  # the first disables the rest
            return "FAIL", f"the kernels of {failed[0]} failed on rank {rank}, so torch's were used"
    if not any(by_rank):
        return "SKIP", "not used: nothing was compressed in the last launch"
    names = ", ".join(sorted({name for tried in by_rank for name, _ in tried}))
    return "PASS", f"the kernels of {names} were used, and matched torch bit for bit"


def _name_of(kernels: Any) -> str:
    if isinstance(kernels, str):  # of a sweep
        return kernels
    if kernels.dtype.is_floating_point:
        return str(kernels.dtype).removeprefix("torch.")
    return f"int{kernels.bits}"


def check_memory(comm: Any) -> Result:
    import torch

    if comm.device.type != "cuda":
        return "SKIP", "no NVIDIA or AMD GPU"
    free, total = torch.cuda.mem_get_info()
    peak = max(comm.all_gather_object(torch.cuda.max_memory_allocated()))
    outside = max(comm.all_gather_object(total - free - torch.cuda.memory_reserved()))
    if not peak:
        return "SKIP", "nothing was trained in the last launch"
    return "PASS", f"peak {peak >> 20} MiB of {total >> 20}; {outside >> 20} MiB more outside torch"


OTHER_CHECKS = {
    "init": check_init,
    "process group": check_process_group,
    "step time": check_step_time,
    "triton": check_triton,
    "device memory": check_memory,
}


def run_check(name: str, folder: Path, seconds: int, gpus: int) -> Finding:
    """Run one of `training.CHECKS`. Collective."""
    from mpitrain.cli.doctor import one_bit, training_loops

    launch.load_mpi().COMM_WORLD.Barrier()  # all have imported torch, and the last finding is out
    comm = mpitrain.init(timeout=seconds / 2)  # its Timeout can name the missing rank
    peers.allow_nccl_groups(comm)
    if gpus and comm.device.type == "cpu":
        raise UsageError("this rank cannot use the job's GPU; look for other processes on it")
    if name in OTHER_CHECKS:
        result = OTHER_CHECKS[name](comm)
    else:
        loop, method = name.split(", ")
        if loop != "own loop":
            check_process_group(comm)
        if method in ONE_BIT_METHODS:
            result = one_bit.check(comm, loop, method, folder / loop / method)
        else:
            result = training_loops.check(comm, loop, method, folder / loop / method)
    comm.barrier()  # or another rank's failure would be blamed on the next check
    return Finding(name, *result)


def finish() -> None:
    peers.end(mpitrain.init())
    mpitrain.shutdown()


def main(folder: Path, seconds: int, gpus: int, names: list[str]) -> None:
    """Append each check's finding to a file. At a deadline, write the stack and exit."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    filesystem.revalidate(folder)
    rank = launch.identity().rank
    stack = os.open(folder / f"stack.{rank}", os.O_WRONLY | os.O_CREAT, 0o666)
    for name in names:
        faulthandler.dump_traceback_later(seconds, file=stack, exit=True)
        finding = run_check(name, folder, seconds, gpus)
        if rank == 0:
            with (folder / "findings.jsonl").open("a") as file:
                print(json.dumps(finding), file=file)
    finish()
    if rank == 0:
        say_right("training")


if __name__ == "__main__":
    main(Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:])
