"""Runs `doctor --mpi` as if the ranks had GPUs, with trials that hang, crash or are wrong.

Run by path, it is a rank of the doctor. The doctor launches it as a module for each trial.
"""

import json
import os
import resource
import signal
import socket
import sys
from pathlib import Path

from mpitrain.runtime import launch


def doctor():
    from mpitrain.cli.doctor import facts, main, transports
    from mpitrain.cli.transports import trial as transport_trial

    facts.torch_facts = lambda: {"gpus": (str(launch.identity().rank),)}
    transports.why_no_nccl = lambda ranks: ""
    transport_trial.__name__ = Path(__file__).stem
    os.environ["PYTHONPATH"] = f"{Path(__file__).parent}:{os.environ.get('PYTHONPATH', '')}"
    return main.main(["--mpi", *sys.argv[1:]])


def trial(name):
    launch.check_world(launch.load_mpi())
    world = launch.load_mpi().COMM_WORLD
    Path(launch.launched()).with_name(f"{os.getpid()}.pid").touch()
    hosts = sorted(set(world.allgather(socket.gethostname())))
    if world.rank == 1 and name == "nccl":
        signal.raise_signal(signal.SIGSTOP)
    if world.rank == 1 and name == "cuda-aware mpi":
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        signal.signal(signal.SIGSEGV, signal.SIG_DFL)
        signal.raise_signal(signal.SIGSEGV)
    if world.rank == 1 and name == "stream waits":
        print(f"{name}: wrong: broadcast on rank 1", flush=True)
        sys.exit(1)
    cores = world.allreduce([*os.sched_getaffinity(0)])
    result = {"status": "passed", "quartiles": [1, 2, 3], "ranks": world.size, "hosts": hosts}
    if world.rank == 0:
        Path(launch.launched()).with_name("cores").write_text(str(len(set(cores))))
        print(f"{name}: right {json.dumps(result)}", flush=True)
    launch.finalize()


if __name__ == "__main__":
    sys.exit(trial(sys.argv[1]) if __spec__ else doctor())
