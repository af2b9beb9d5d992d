"""p2p: a message from the first rank to the last and one back; half of that is what is timed.

Ours is a broadcast among two: one message, or the slots where the two share a node.
"""

import weakref

import numpy

from mpitrain.cli.bench import pattern, peers
from mpitrain.cli.bench.contenders import BOUND, Contender, Task
from mpitrain.errors import UsageError

_pairs = weakref.WeakKeyDictionary()  # Communicator: that of its first and last rank, split once


class PairTask(Task):
    """x travels between the first and the last rank of `comm`; the others look on."""

    def __init__(self, comm, collective, nbytes, dtype, pair):
        super().__init__(comm, collective, nbytes, dtype)
        self.pair = pair  # the Communicator of the two, None on the others


class PairContender(Contender):
    """`there` sends x from the first rank to the last, `back` the other way."""

    def __init__(self, task, name, there, back):
        super().__init__(task, name, self._round_trip if task.pair else lambda: None)
        self.there, self.back = there, back

    def _round_trip(self):
        self.there()
        self.back()

    def seconds(self, calls):
        """Return the seconds of one way, as this rank sees them."""
        return super().seconds(calls) / 2

    def wrong(self):
        """Send the first rank's pattern there, the last one's back; return what went wrong."""
        task, pair = self.task, self.task.pair
        if pair is None:
            return 0, None
        pattern.fill(task.x, pair.rank, 2)
        self.there()
        found = pattern.wrong(task.x, pattern.of_rank(0, 2))
        if pair.rank == 1:
            pattern.fill(task.x, 1, 2)
        self.back()
        again = pattern.wrong(task.x, pattern.of_rank(1, 2))
        task.x[:] = 0
        return found[0] + again[0], again[1] if found[1] is None else found[1]


def task(comm, nbytes, dtype):
    """Return the PairTask of `comm`. Collective."""
    if comm.size < 2:
        raise UsageError("p2p takes at least 2 ranks")
    ends = comm.rank in (0, comm.size - 1)
    if comm not in _pairs:
        _pairs[comm] = comm.split(0 if ends else None)
    return PairTask(comm, "p2p", nbytes, dtype, _pairs[comm])


def ours(task, algorithm):
    """Return the Contender that is a broadcast among the two by `algorithm`."""
    pair, x = task.pair, task.x
    if algorithm == BOUND:
        raise UsageError("p2p has two roots, and a Bound one")
    return PairContender(task, algorithm, lambda: pair.broadcast(x, 0, algorithm),
                         lambda: pair.broadcast(x, 1, algorithm))


def peer(task, name):
    """Return the Contender `name`: mpi or gloo."""
    return {"mpi": _mpi, "gloo": _gloo}[name](task)


def _mpi(task):
    pair, x = task.pair, task.x
    if task.dtype == "bfloat16":
        raise UsageError("MPI has no bfloat16")
    if task.dtype == "float16":
        x = x.view(numpy.uint16)

    def pass_on(source):
        return lambda: (pair.mpi.Send(x, 1 - source) if pair.rank == source
                        else pair.mpi.Recv(x, source))
    return PairContender(task, "mpi", pass_on(0), pass_on(1))


def _gloo(task):
    dist = peers.gloo_group(task.comm)
    import torch

    x = task.x if task.dtype == "bfloat16" else torch.from_numpy(task.x)
    last = task.comm.size - 1

    def pass_on(source):
        return lambda: (dist.send(x, last - source) if task.comm.rank == source
                        else dist.recv(x, source))
    return PairContender(task, "gloo", pass_on(0), pass_on(last))
