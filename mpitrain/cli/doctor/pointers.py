"""Whether this MPI takes pointers to device memory: tried in child processes, never believed.

    mpitrain launch -n 2 -m mpitrain.cli.doctor.pointers       the trial itself

Flags and versions say what was compiled, not what works between these two processes over this
transport; what does not work may crash or hang, so both are answers. `mpitrain tune` notes in its
table on which links it was right: there `executors.aware` gives MPI device pointers. Never run on a
GPU.
"""

import glob
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from mpitrain.utils import gpu_threads

SECONDS = 60
SIZES = (8, 4 << 10, 64 << 10, 1 << 20, 8 << 20)  # bytes: eager, rendezvous, in pieces
GUARD = 64     # bytes on both sides of what is received, which must stay as they are
REPEATS = 3
WHAT = "device pointers"


def answer(command, seconds=SECONDS, what=WHAT, env=None, log=None):
    """Return (whether the trial `command` says that `what` is right, what it said or did)."""
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                             stderr=subprocess.STDOUT, text=True, errors="replace", env=env,
                             start_new_session=True)
    try:
        told, _ = child.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        child.stdout.close()  # not read: a rank in a session of its own may hold the other end
        child.wait()
        return False, f"hangs: no answer after {seconds:g} s"
    except KeyboardInterrupt:  # which does not reach the trial's session
        child.terminate()
        child.communicate(timeout=SECONDS)
        raise
    if log:
        log.write_text(told, encoding="utf-8")
    lines = told.strip().splitlines() or ["no message"]
    wrong = next((line for line in lines if line.startswith(f"{what}: wrong")), None)
    if wrong is not None:
        return False, wrong
    if child.returncode:
        if "mpitrain launch: " in told:  # CUDA's and NCCL's errors have several lines
            lines.append(" ".join(told[told.rindex("mpitrain launch: "):].split())[:600])
        if "no rank left a cause" in lines[-1]:  # with --by, the launcher does not parse the output
            lines += [line for line in lines if line.startswith(("Fatal Python", "srun: err"))][:1]
        return False, f"crashes: exit code {child.returncode}: {lines[-1]}"
    right = next((line for line in lines if line.startswith(f"{what}: right")), None)
    if right is None:
        return False, f"no answer: {lines[-1]}"
    return True, right


def command(nodes=0, module="mpitrain.cli.doctor.pointers", ranks=2, options=()):
    """Return the command of a trial, started as `mpitrain launch` starts any.

    nodes: of a job on several, how many its ranks are on. module: the trial.
    options: further ones for `mpitrain launch`.
    """
    where = ["--nodes", str(nodes)] if nodes else []
    return [sys.executable, "-m", "mpitrain", "launch", "-n", str(ranks), *where, "--no-tag-output",
            *options, "-m", module]


def links(job_nodes, tell=print):
    """Return the kinds of link on which the trial is right, of `collectives.measured.LINKS`.

    job_nodes: of the batch job, 0 outside of one. Starts ranks, where there is a GPU.
    """
    if not gpu_files():
        return []
    several = job_nodes > 1
    trials = {"intra": command(1 if several else 0), **({"inter": command(2)} if several else {})}
    found = []
    for kind, trial_of in trials.items():
        right, said = answer(trial_of)
        tell(f"{kind}: {said}")
        found += [kind] if right else []
    return found


def gpu_files():
    """Return how many GPUs there are files for in /dev."""
    return len(glob.glob("/dev/nvidia[0-9]*"))


def check(facts):
    """Return what the `gpu` check of `mpitrain doctor` has found."""
    if facts.gpu_files and not facts.gpus:
        return ("WARN", f"{facts.gpu_files} GPUs in /dev, and torch {facts.torch} sees none",
                "install a torch for CUDA and a matching driver; see CUDA_VISIBLE_DEVICES")
    said = [f"{facts.gpus} GPUs, on which mpitrain was never run" if facts.gpus else "no GPU",
            facts.kernels or "kernels built",
            facts.pointers and f"{facts.pointers} (used once `mpitrain tune` has recorded it)"]
    return "PASS", "; ".join(filter(None, said)), ""


def trial(comm, memory, sizes=SIZES):
    """Send and receive between ranks 0 and 1; return '' or what arrived wrong. Collective.

    memory(nbytes) -> one piece of device memory: `.buffer(lo, hi)` is what MPI is given, `.write`
    and `.read` copy the whole of it from and to bytes in host memory.
    """
    rank = comm.Get_rank()
    for nbytes in sizes:
        for repeat in range(REPEATS):
            source, target = memory(nbytes), memory(nbytes + 2 * GUARD)
            source.write(pattern(rank, nbytes, repeat))
            target.write(bytes([0xEE]) * (nbytes + 2 * GUARD))
            requests = [comm.Irecv(target.buffer(GUARD, GUARD + nbytes), 1 - rank),
                        comm.Isend(source.buffer(0, nbytes), 1 - rank)]
            _wait(requests, in_thread=repeat == REPEATS - 1)
            guard = bytes([0xEE]) * GUARD
            if target.read() != guard + pattern(1 - rank, nbytes, repeat) + guard:
                return f"{nbytes} bytes from rank {1 - rank} to rank {rank}, time {repeat + 1}"
    return ""


def _wait(requests, in_thread):
    """Wait for `requests`; in_thread: as the engine does, in another thread if MPI allows it."""
    from mpi4py import MPI

    def wait():
        for request in requests:
            request.Wait()

    if in_thread and MPI.Query_thread() >= MPI.THREAD_SERIALIZED:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(gpu_threads.inherit(wait)).result()
    else:
        wait()


def pattern(rank, nbytes, repeat):
    """Return `nbytes` bytes that differ from rank to rank, time to time, and place to place."""
    start = 37 * rank + 11 * repeat + 1
    row = bytes((start + place) % 251 for place in range(251))
    return (row * (nbytes // len(row) + 1))[:nbytes]


class CudaMemory:
    """A piece of device memory, from torch."""

    def __init__(self, nbytes):
        import torch

        self._torch = torch
        self._tensor = torch.empty(nbytes, dtype=torch.uint8, device="cuda")

    def write(self, data):
        """Overwrite it."""
        self._tensor.copy_(self._torch.frombuffer(bytearray(data), dtype=self._torch.uint8))
        self._torch.cuda.synchronize()

    def read(self):
        """Return what it holds."""
        self._torch.cuda.synchronize()
        return self._tensor.cpu().numpy().tobytes()

    def buffer(self, lo, hi):
        """Return bytes lo to hi - 1 as mpi4py takes them."""
        from mpi4py import MPI

        return [MPI.memory.fromaddress(self._tensor.data_ptr() + lo, hi - lo), MPI.BYTE]


def report(comm, memory):
    """Run the trial on two ranks and print its answer, on rank 0. Collective."""
    say(WHAT, comm.Get_rank(), comm.allgather(trial(comm, memory)))


def say(what, rank, wrongs):
    """Print, on rank 0, what `answer` looks for; wrongs: of each rank what was wrong, or ''."""
    wrong = "; ".join(filter(None, wrongs))
    if rank == 0:
        print(f"{what}: wrong: {wrong}" if wrong else f"{what}: right", flush=True)


if __name__ == "__main__":
    from mpitrain.executors.devices import device
    from mpitrain.runtime.launch import identity, load_mpi

    device.take(identity().local_rank)
    report(load_mpi().COMM_WORLD, CudaMemory)
    load_mpi().Finalize()
    sys.exit(0)
