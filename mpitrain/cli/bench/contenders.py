"""The ways to do one collective on one buffer: the verbs of a Communicator. Others: see `peers`.

A Task is a collective, a flat buffer x, and what must come out of it. A Contender does it.
"""

import copy
import time
from functools import cache

import numpy

from mpitrain.cli.bench import pattern
from mpitrain.collectives import TABLE
from mpitrain.collectives.algorithm import ROOTED
from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import UsageError

BOUND = "bound"                # auto, bound to its buffer beforehand
MAPPED = "mapped"              # auto, on a tensor of comm.empty: as a gradient bucket
REPRODUCIBLE = "reproducible"  # auto, in fixed order: what mt.init(reproducible=True) does


class Contender:
    """One way to do a Task: `run` does it once. result(returned) is where its result then lies."""

    def __init__(self, task, name, run, result=None):
        self.task = task
        self.name = name
        self.run = run
        self.result = result or (lambda _: task.result())
        self.alone = task.collective in ROOTED  # in a row the root would run ahead of the others

    def seconds(self, calls):
        """Return how long one call takes on this rank: the mean of `calls`, after a barrier.

        One call goes before, for who is timed next must not find the caches as others left them;
        and the buffer is written, as a program does that has something to reduce.
        """
        self.run()
        if self.task.rewrite:
            return sum(self._in_a_row(1) for _ in range(calls)) / calls
        return self._in_a_row(calls)

    def _in_a_row(self, calls):
        run = self.run
        self.task.x[:] = 0
        self.task.finish()
        self.task.comm.mpi.Barrier()
        begun = time.perf_counter()
        for _ in range(calls):
            run()
        self.task.finish()
        seconds = (time.perf_counter() - begun) / calls
        if self.task.comm.node_count > 1:
            self.task.comm.barrier()  # it sleeps; the next contender may spin on a late rank's core
        return seconds

    def wrong(self):
        """Do it once on the pattern; return (wrong elements, the first of them) of this rank."""
        task = self.task
        pattern.fill(task.x, task.comm.rank, task.comm.size)
        found = pattern.wrong(self.result(self.run()), task.expected())
        task.x[:] = 0  # sums of zeros stay zero however often they are repeated
        return found


class Task:
    """`collective` over the ranks of `comm` on x, a flat buffer of `nbytes`. Collective to make.

    on_device: whether x is in the memory of this rank's GPU.
    """

    # Whether x is written before each call. Otherwise a rank would find the values of its peers'
    # mapped buffers in its own cache, where the last call left them.
    rewrite = False

    def __init__(self, comm, collective, nbytes, dtype, on_device=False):
        self.comm = comm
        self.on_device = on_device
        self.collective = collective
        self.dtype = dtype
        if dtype == "bfloat16" or on_device:
            import torch

            itemsize = getattr(torch, dtype).itemsize
        else:
            itemsize = numpy.dtype(dtype).itemsize
        self.count = max(1, nbytes // itemsize)
        if collective == "all_to_all":
            self.count = -(-self.count // comm.size) * comm.size
        self.nbytes = self.count * itemsize
        self.x = (numpy.zeros(self.count, dtype) if dtype != "bfloat16" and not on_device else
                  torch.zeros(self.count, dtype=getattr(torch, dtype),
                              device=comm.device if on_device else "cpu"))
        self.bounds = chunk_bounds(self.count, comm.size)

    def finish(self):
        """Return when the device, if x is on one, has done what it was given."""
        if self.on_device:
            import torch

            torch.get_device_module(self.x.device).synchronize(self.x.device)

    def chunk(self):
        """Return this rank's chunk of x."""
        return self.x[self.bounds[self.comm.rank]:self.bounds[self.comm.rank + 1]]

    def result(self):
        """Return the part of x that holds a result made in place."""
        return self.chunk() if self.collective == "reduce_scatter" else self.x

    def expected(self):
        """Return expected(lo, hi) of this rank's result."""
        rank, size = self.comm.rank, self.comm.size
        return {"all_reduce": lambda: pattern.total(size),
                "reduce_scatter": lambda: pattern.total(size, self.bounds[rank]),
                "all_gather": lambda: pattern.gathered(self.bounds),
                "broadcast": lambda: pattern.of_rank(0, size),
                "reduce": lambda: (pattern.total(size) if rank == 0
                                   else pattern.of_rank(rank, size)),
                "all_to_all": lambda: pattern.exchanged(rank, size, self.count // size),
                }[self.collective]()


def ours(task, name):
    """Return the Contender of task.comm with algorithm `name`; UsageError if that refuses.

    bound: what auto takes, bound to x beforehand (Communicator.bind). An all_gather is bound with
    any algorithm: in place, as the optimizer has it, where the verb would allocate its result.
    """
    comm, x, collective = task.comm, task.x, task.collective
    if name == MAPPED:
        return _mapped(task)
    if name == REPRODUCIBLE:
        comm, name = in_fixed_order(comm), "auto"
    if collective == "all_to_all":
        from mpitrain.executors.engine import all_to_all  # imports mpi4py.MPI: not before init

        direct = not all_to_all.uses_library(comm.caller, comm.default_lane)
        if name not in ("auto", "direct" if direct else "library"):
            raise UsageError("all_to_all has one algorithm on these ranks, auto; --peers mpi is "
                             "the MPI library's own")
        rows = x.reshape(comm.size, -1)
        return Contender(task, name, lambda: comm.all_to_all(rows),
                         lambda result: result.reshape(-1))
    row = TABLE[collective].get(name)
    reason = row and row.refuses(comm.size, comm.nodes)
    if reason:
        raise UsageError(reason)
    shown = REPRODUCIBLE if comm.reproducible else name
    if name == BOUND and task.on_device:
        raise UsageError("nothing is bound to device memory")
    if name == BOUND or (collective == "all_gather" and not task.on_device):
        algorithm = "auto" if name == BOUND else name
        return Contender(task, shown, comm.bind(collective, x, algorithm=algorithm))
    verb = getattr(comm, collective)
    if collective == "all_gather":  # x is a chunk of each rank's, which the verb does not take
        lane = comm.lane("gathered")
        return Contender(task, shown, lambda: lane.all_gather(x, algorithm=name).wait())
    return Contender(task, shown, lambda: verb(x, algorithm=name))


def _mapped(task):
    """Return the Contender auto on a buffer of its own, which the node's ranks map."""
    import torch

    if task.on_device or task.collective == "all_to_all":
        raise UsageError("all_to_all and device memory do not use mapped buffers")
    task = copy.copy(task)
    task.x = task.comm.empty(task.count, getattr(torch, task.dtype))
    if task.dtype != "bfloat16":
        task.x = task.x.numpy()  # as the other contenders have it
    contender = ours(task, "auto")
    contender.name = MAPPED
    return contender


@cache
def in_fixed_order(comm):
    """Return a Communicator of the same ranks that sums over the fixed tree. Collective."""
    from mpitrain.comm.communicator import Communicator

    return Communicator(comm.mpi, comm.engine, comm.nodes, timeout=comm.timeout,
                        reproducible=True, name=REPRODUCIBLE, measured=comm.measured)
