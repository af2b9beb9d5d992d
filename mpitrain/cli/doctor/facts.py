"""What each rank finds out about itself, and about the others' clocks and files; with mpi4py alone:
the engine may be what is broken. What it means is decided in `checks`.
"""

import contextlib
import fcntl
import hashlib
import importlib.metadata
import os
import platform
import socket
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from mpitrain import config
from mpitrain.cli.doctor import links, shared_writes
from mpitrain.runtime import launch
from mpitrain.utils import filesystem, rdma, shared_memory

PINGS = 20
PACKAGES = ("torch", "numpy", "mpi4py", "h5py", "mpitrain")


@dataclass(frozen=True)
class Facts:
    """What one rank found."""

    rank: int = 0
    size: int = 1               # of the world, as MPI sees it
    told: int = 1               # ranks, as the launcher counts them
    host: str = "node1"
    level: int = 3              # thread level: 0 single ... 3 multiple
    mask: tuple = (0, 1)        # cores that this rank may run on
    siblings: tuple = ()        # groups of hardware threads of one core, within the mask
    threads: int = 1            # that torch computes with
    versions: dict = field(default_factory=dict)  # package: version
    code: str = ""              # digest of mpitrain's sources
    mpi: str = ""               # the library's own words
    clock: float = 0.0          # seconds that this rank's clock is ahead of rank 0's
    error: float = 0.0          # of `clock`: half of the shortest way there and back
    directory: str = "."
    writes: str = ""            # why a file could not be written, renamed and made durable
    shared: bool = True         # whether the directory has the file that rank 0 made
    locks: str = ""             # why files cannot be locked
    free: int = 1 << 40         # bytes in the directory
    ports: dict = field(default_factory=dict)     # network port that is up: bytes per second
    peer: str = ""              # another host
    link: float = 0.0           # bytes per second of messages to it, 0 if none was measured
    gpus: tuple = ()            # the GPU that this rank takes: its UUID
    mount: str = "ext4"         # type of the directory's file system
    own_files: str = ""         # what went wrong when each rank wrote a file and another read it
    one_file: str = ""          # the same when all ranks wrote one file
    rdma_ports: tuple = ()      # that are active
    traffic: rdma.NodeTraffic | None = None  # of a message to another node, if this rank sent one
    memlock: str = ""           # why the limit on locked memory is too low
    shm_free: int = 1 << 40     # bytes in /dev/shm, after MPI has taken its part
    granted_gpus: int = 0       # by Slurm on this node; 0 for Intel GPUs, which `gpus` omits


def gather(directory):
    """Return the Facts of all ranks, on every rank. Collective."""
    MPI = launch.load_mpi()
    comm = MPI.COMM_WORLD.Dup()
    rank, me = comm.Get_rank(), launch.identity()
    token = comm.bcast(f".mpitrain-doctor-{os.getpid()}-{time.time_ns()}")
    made = Path(directory, token)
    if rank == 0:
        with contextlib.suppress(OSError):
            made.parent.mkdir(parents=True, exist_ok=True)
            made.touch()
    comm.Barrier()
    filesystem.revalidate(made)
    offset, error = clock(comm)
    peer, link = links.speed(comm)
    traffic = links.traffic(comm)
    mask = tuple(sorted(os.sched_getaffinity(0)))
    mine = Facts(rank=rank, size=comm.Get_size(), told=me.size, level=launch.thread_level(MPI),
                 host=socket.gethostname(), mask=mask, siblings=siblings(mask),
                 versions=versions(), code=digest(), clock=offset, error=error,
                 mpi=" ".join(MPI.Get_library_version().partition("\n")[0].strip("\0").split()),
                 directory=os.path.abspath(directory), writes=write(directory),
                 shared=made.exists(), locks=lock(directory), free=space(directory),
                 ports=links.ports(), peer=peer, link=link, traffic=traffic,
                 rdma_ports=tuple(rdma.active_ports()), memlock=rdma.low_memlock(),
                 mount=filesystem.mount_type(directory), shm_free=shared_memory.space()[0],
                 own_files=shared_writes.write_own_files(comm, made),
                 one_file=shared_writes.write_one_file(comm, made), **torch_facts())
    everyone = comm.allgather(mine)
    if rank == 0:
        made.unlink(missing_ok=True)
    return everyone


def clock(comm):
    """Return (seconds this clock is ahead of rank 0's, its error). Collective."""
    rank, best = comm.Get_rank(), (0.0, float("inf"))
    for peer in range(1, comm.Get_size()):
        for _ in range(PINGS):
            if rank == 0:
                comm.recv(source=peer)
                comm.send(time.time(), peer)
            elif rank == peer:
                sent = time.time()
                comm.send(None, 0)
                theirs = comm.recv(source=0)
                half = (time.time() - sent) / 2
                if half < best[1]:
                    best = (sent + half - theirs, half)
    return best if rank else (0.0, 0.0)


def siblings(mask, root="/sys/devices/system/cpu"):
    """Return the groups of cores in `mask` that are hardware threads of one core."""
    groups = {}
    for core in mask:
        with contextlib.suppress(OSError):
            name = Path(root, f"cpu{core}", "topology", "thread_siblings_list").read_text().strip()
            groups.setdefault(name, []).append(core)
    return tuple(tuple(group) for group in groups.values() if len(group) > 1)


def versions():
    """Return {package: version} of what is installed here, and Python's."""
    found = {"python": platform.python_version()}
    for name in PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    return found


def digest():
    """Return a short digest of mpitrain's own sources, as this rank sees them."""
    total = hashlib.sha256()
    for path in sorted(Path(__file__).parents[2].rglob("*.py")):
        total.update(path.name.encode() + path.read_bytes())
    return total.hexdigest()[:12]


def write(directory):
    """Return why `directory` takes no file that is made durable and renamed, '' if it does."""
    try:
        with tempfile.TemporaryDirectory(dir=directory, prefix=".mpitrain-doctor-") as folder:
            path = Path(folder, "unfinished")
            with open(path, "wb") as file:
                file.write(b"x")
                os.fsync(file.fileno())
            path.rename(Path(folder, "whole"))
            descriptor = os.open(folder, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
    except OSError as error:
        return f"{error.strerror} ({error.errno})"
    return ""


def lock(directory):
    """Return why HDF5 could not lock a file in `directory`, '' if it can."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return f"{error.strerror} ({error.errno})"
    return ""


def space(directory):
    """Return the free bytes in `directory`, 0 if it cannot be asked."""
    with contextlib.suppress(OSError):
        found = os.statvfs(directory)
        return found.f_bavail * found.f_frsize
    return 0


def torch_facts():
    """Return what only torch knows: how many threads, which GPU."""
    try:
        import torch
    except Exception:  # that is for `mpitrain doctor` to say
        return {}
    found = {"threads": torch.get_num_threads()}
    is_exempt = torch.xpu.is_available() or config.allows_cpu()
    found["granted_gpus"] = 0 if is_exempt else launch.allocation().node_gpus
    if torch.cuda.is_available() and torch.cuda.device_count():
        which = launch.identity().local_rank % torch.cuda.device_count()
        with contextlib.suppress(RuntimeError):  # a failed driver: `check_gpus` names the host
            found["gpus"] = (str(torch.cuda.get_device_properties(which).uuid),)
    return found
