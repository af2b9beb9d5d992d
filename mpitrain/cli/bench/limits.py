"""The bound: what this machine can do, measured beside the contenders in the same run.

Three gauges, each with all ranks of a node at once. `Copy`: reading and writing a private buffer in
place, or, for buffers on a device, `Staged`: to and from host memory. `Cross`: reading what the
next rank of the node has just written, from its cache or from memory, whichever is quicker.
`Wire`: between nodes, as the MPI's own Sendrecv reaches. A collective cannot be faster than the
larger of its bytes over these rates; it need not be able to reach that, for it must also add, and
wait.
"""

import ctypes
import time

import numpy

from mpitrain import config
from mpitrain.checkpoint.format import bulk

CROSSING = 256 << 10  # bytes: in cache, and what the slots exchange at a time
WIRE = 1 << 20        # bytes: enough for the rate of 10 Gbit/s, and 8 ms at 1 Gbit/s


def bound(collective, nbytes, size, node_count, rates):
    """Return the seconds that `nbytes` need at least. Pure.

    rates: {gauge: bytes a second}; what was not measured, the wire of one node, bounds nothing.
    A copy is one read and one write of each byte. Buffers are worked on in place: an all_gather
    reads a rank's chunk, and writes the others'.
    """
    others, nodes = (size - 1) / size, (node_count - 1) / node_count
    own = (1 + 1 / size) / 2  # M on one side, M/P on the other
    copied, crossing, leaving = {
        "all_reduce": (1, others, 2 * nodes),  # in place, results need not be read back
        "reduce_scatter": (own, others, nodes),
        "all_gather": (0.5, others, nodes),
        "broadcast": (0.5, 1, 1 if node_count > 1 else 0),
        "all_to_all": (1, others, nodes * size / node_count),
        "p2p": (0.5, 1, 1 if node_count > 1 else 0),
    }[collective]
    parts = {"copy": copied, "cross": crossing, "wire": leaving}
    return max(nbytes * parts[name] / rate for name, rate in rates.items())


class Copy:
    """Reads and writes as many bytes as the message has, in place, in a private buffer."""

    name = "copy"

    def __init__(self, comm, nbytes):
        self._barrier = comm.mpi.Barrier
        self.nbytes = max(nbytes, 4096)
        self._words = numpy.zeros(self.nbytes // 8, numpy.uint64)

    def seconds(self, calls):
        """Return how long that takes while the other ranks do it too; see Contender.seconds."""
        numpy.invert(self._words, out=self._words)
        self._barrier()
        begun = time.perf_counter()
        for _ in range(calls):
            numpy.invert(self._words, out=self._words)
        return (time.perf_counter() - begun) / calls


class Staged:
    """Copies as many bytes from the device to pinned host memory, and as many back, at one time."""

    name = "copy"

    def __init__(self, comm, nbytes):
        import torch

        self._barrier = comm.mpi.Barrier
        self.nbytes = max(nbytes, 4096)
        self._module = torch.get_device_module(comm.device)
        self._ways = []
        for _ in range(2):
            there = torch.ones(self.nbytes, dtype=torch.uint8, device=comm.device)
            here = torch.ones(self.nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            self._ways.append((self._module.Stream(comm.device), there, here))
        self._ways[1] = self._ways[1][0], *self._ways[1][:0:-1]

    def seconds(self, calls):
        """Return how long one copy each way takes while the other ranks copy too."""
        self._module.synchronize()
        self._barrier()
        begun = time.perf_counter()
        for _ in range(calls):
            for stream, source, target in self._ways:
                with self._module.stream(stream):
                    target.copy_(source, non_blocking=True)
        self._module.synchronize()
        return (time.perf_counter() - begun) / calls


class Cross:
    """Reads what the next rank of this node has just written. Collective to make and close.

    far: of each sample, whether that rank was far (native/distance.h); empty where nobody can tell.
    """

    name = "cross"

    def __init__(self, comm):
        from mpi4py import MPI

        from mpitrain.executors.runners import native

        self.nbytes = CROSSING
        self._comm = comm
        self._node = comm.mpi.Split(comm.node, comm.rank)
        rank, size = self._node.Get_rank(), self._node.Get_size()
        self._window = MPI.Win.Allocate_shared(CROSSING, 1, comm=self._node)
        self._mine = numpy.frombuffer(self._window.Shared_query(rank)[0], numpy.uint8)
        self._next = numpy.frombuffer(self._window.Shared_query((rank + 1) % size)[0], numpy.uint8)
        self._source, self._target = numpy.ones((2, CROSSING), numpy.uint8)
        self._library = native.load(config.environment().native) if size > 1 else None
        self._distance = ctypes.create_string_buffer(64)  # struct mt_distance
        self._memory = self._library and self._library.mt_ticks_of_memory(self._mine.ctypes.data)
        self.far = []

    def seconds(self, calls):
        """Return how long reading it takes while the other ranks read too, the quicker way."""
        spent, far = [0.0, 0.0], False
        for _ in range(calls):
            for way, write in enumerate((numpy.copyto, bulk.copy)):  # the latter past the cache
                self._source += 1
                write(self._mine, self._source)
                self._node.Barrier()
                if self._library and way == 0:
                    far = self._library.mt_measure(self._distance, self._next.ctypes.data,
                                                   self._memory)
                begun = time.perf_counter()
                numpy.invert(self._next, out=self._target)  # a copy can be far slower: folds.c
                spent[way] += time.perf_counter() - begun
                self._node.Barrier()
        if self._library:
            self.far.append(bool(far))
        return min(spent) / calls

    def cores(self, pairs):
        """Return how the cores were in the last `pairs` samples: near, far, both, '' if unknown.

        Collective. One rank that is far from the next makes them far.
        """
        far = self._comm.all_gather_object(self.far[-pairs:])
        if not all(far):
            return ""
        share = sum(map(any, zip(*far, strict=True))) / len(far[0])
        return "near" if share < 0.1 else "far" if share > 0.9 else "both"

    def close(self):
        """Free the shared memory."""
        self._mine = self._next = None
        self._window.Free()
        self._node.Free()


class Wire:
    """The first ranks of the nodes pass messages on in a ring. Collective to make and close."""

    name = "wire"

    def __init__(self, comm):
        from mpi4py import MPI

        self.nbytes = WIRE
        self._barrier = comm.mpi.Barrier
        first = comm.local_rank == 0
        self._leaders = comm.mpi.Split(0 if first else MPI.UNDEFINED, comm.rank)
        self._source, self._target = numpy.ones(WIRE, numpy.uint8), numpy.ones(WIRE, numpy.uint8)

    def seconds(self, calls):
        """Return how long sending one on and receiving one takes; 0 on all but first ranks."""
        self._barrier()
        begun = time.perf_counter()
        if not self._leaders:
            return 0.0
        rank, size = self._leaders.Get_rank(), self._leaders.Get_size()
        for _ in range(calls):
            self._leaders.Sendrecv(self._source, (rank + 1) % size, 0,
                                   self._target, (rank - 1) % size)
        return (time.perf_counter() - begun) / calls

    def close(self):
        """Free the communicator of the first ranks."""
        if self._leaders:
            self._leaders.Free()


def gauges(comm):
    """Return the gauges that outlive one size: Cross, and Wire between nodes. Collective."""
    return [Cross(comm), *([Wire(comm)] if comm.node_count > 1 else [])]
