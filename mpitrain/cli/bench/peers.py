"""What we are compared with: the MPI library called directly, and torch.distributed over gloo.

`contenders` are ours; torch.distributed over mpitrain is here, for it is called as gloo is.

The mpi rows are blocking calls of mpi4py, in place where MPI allows it: the least that a user of
the library pays. The library row of `contenders` is the same library through our verbs.
"""

import sys
from functools import cache
from itertools import pairwise

import numpy

from mpitrain.cli.bench.contenders import Contender
from mpitrain.errors import UsageError


def peer(task, name):
    """Return the Contender `name` (mpi, gloo, torch); UsageError, with the reason, if it cannot."""
    return mpi(task) if name == "mpi" else torch_call(task, name)


def mpi(task):
    """Return the MPI library's blocking call."""
    from mpi4py import MPI

    comm, x = task.comm.mpi, task.x
    if task.on_device:
        raise UsageError("called directly it may crash on pointers to device memory")
    if task.dtype in ("float16", "bfloat16"):
        raise UsageError(f"MPI has no {task.dtype}")
    counts = [hi - lo for lo, hi in pairwise(task.bounds)]
    gathered = [x, (counts, task.bounds[:-1])]
    out = numpy.empty_like(x)
    even = task.count % task.comm.size == 0
    calls = {
        "all_reduce": lambda: comm.Allreduce(MPI.IN_PLACE, x),
        "reduce_scatter": ((lambda: comm.Reduce_scatter_block(MPI.IN_PLACE, x)) if even
                           else (lambda: comm.Reduce_scatter(MPI.IN_PLACE, x, counts))),
        "all_gather": ((lambda: comm.Allgather(MPI.IN_PLACE, x)) if even
                       else (lambda: comm.Allgatherv(MPI.IN_PLACE, gathered))),
        "broadcast": lambda: comm.Bcast(x),
        "all_to_all": lambda: comm.Alltoall(x, out),
    }
    results = {"reduce_scatter": lambda _: x[:counts[task.comm.rank]],  # where MPI leaves it
               "all_to_all": lambda _: out}
    return Contender(task, "mpi", calls[task.collective], results.get(task.collective))


def torch_call(task, name):
    """Return torch.distributed's call on its gloo backend, or on ours if `name` is torch."""
    dist = gloo_group(task.comm)
    group = own_group(task.comm) if name == "torch" else None
    import torch

    x = task.x if torch.is_tensor(task.x) else torch.from_numpy(task.x)
    if task.collective in ("reduce_scatter", "all_gather") and task.count % task.comm.size:
        raise UsageError(f"gloo needs chunks of one size, not {task.count} elements in all")
    if task.dtype == "int16":
        raise UsageError("gloo has no int16")
    chunk = x[task.bounds[task.comm.rank]:task.bounds[task.comm.rank + 1]].clone()
    out = torch.empty_like(x)
    gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)  # torch 2.13's names
    scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)

    def all_gather():
        chunk.copy_(x[task.bounds[task.comm.rank]:task.bounds[task.comm.rank + 1]])
        gather(x, chunk, group=group)

    calls = {"all_reduce": lambda: dist.all_reduce(x, group=group),
             "reduce_scatter": lambda: scatter(chunk, x, group=group),
             "all_gather": all_gather,
             "broadcast": lambda: dist.broadcast(x, 0, group=group),
             "all_to_all": lambda: dist.all_to_all_single(out, x, group=group)}
    results = {"reduce_scatter": lambda _: chunk, "all_to_all": lambda _: out}
    return Contender(task, name, calls[task.collective],
                     results.get(task.collective))


def gloo_group(comm):
    """Return torch.distributed with a gloo group of the ranks of `comm`. Collective."""
    try:
        import torch.distributed as dist
    except ImportError as error:
        raise UsageError(f"--peers=gloo needs torch: {error}") from None
    if not dist.is_initialized():
        from mpitrain.comm.rendezvous import tcp_store

        store = tcp_store(comm.rank, comm.all_gather_object)
        dist.init_process_group("gloo", store=store, rank=comm.rank, world_size=comm.size)
    return dist


@cache
def own_group(comm):
    """Return a group of torch.distributed over mpitrain, beside that of gloo. Collective."""
    from mpitrain import backend

    dist = gloo_group(comm)
    if not hasattr(dist.Backend, "MPITRAIN"):  # installed before torch could find it by itself
        backend.register()
    return dist.new_group(backend="mpitrain")


@cache
def nccl_group(comm):
    """Return a group of torch.distributed over NCCL. Collective."""
    allow_nccl_groups(comm)
    dist = gloo_group(comm)
    if not dist.is_nccl_available():
        raise UsageError("--peers=ddp_nccl: this torch was built without NCCL; use ddp")
    return dist.new_group(backend="nccl", device_id=comm.device)


def end(comm):
    """End what the peers began. Collective."""
    dist = sys.modules.get("torch.distributed")
    if dist is not None and dist.is_available() and dist.is_initialized():
        comm.barrier()
        own_group.cache_clear()
        nccl_group.cache_clear()
        dist.destroy_process_group()
        comm.barrier()


def allow_nccl_groups(comm):
    """Keep `comm` on NCCL beside a peer's group: the contenders take turns."""
    if comm.engine.nccl is not None:
        comm.engine.nccl.is_default = False
