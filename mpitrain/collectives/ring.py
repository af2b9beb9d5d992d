"""Ring collectives: P - 1 rounds, each rank talks to its two neighbours only.

Best for long messages, whatever P: every link carries the least possible. For short ones see
`recursive`, across nodes `hierarchical`. The ring visits the ranks node by node, and the nodes
switch by switch.

Reduce-scatter for P = 3, as `draw` draws it: a chunk is written as the ranks that it sums.

             rank 0  rank 1  rank 2
    start    0 0 0   1 1 1   2 2 2
    round 0  0 02 0  1 1 01  12 2 2
    round 1  * 02 0  1 * 01  12 2 *

Broadcast and reduce run along the open ring in pieces: a pipeline.
"""

from mpitrain.collectives.machine import link_of, shifted
from mpitrain.collectives.step import Fold, Recv, Send

PIECES = 4  # pieces a rank in the pipelines: 5 P alpha + 1.25 M beta, where one a rank has 2 P, 2 M


def reduce_scatter(rank, size):
    """Leave the sum of chunk `rank` on `rank`.

    Cost: (P-1) (alpha + (beta + gamma) M/P). Each chunk is summed in another order.
    Source: Patarasuk and Yuan, Bandwidth optimal all-reduce algorithms, 2009, section 3.
    """
    right, left = (rank + 1) % size, (rank - 1) % size
    for i in range(size - 1):
        out, mine = (rank - i - 1) % size, (rank - i - 2) % size
        yield Send(right, out, out + 1), Fold(left, mine, mine + 1)


def all_gather(rank, size):
    """Send chunk `rank` of every rank to all.

    Cost: (P-1) (alpha + beta M/P), M the bytes gathered. Source: as `reduce_scatter`.
    """
    right, left = (rank + 1) % size, (rank - 1) % size
    for i in range(size - 1):
        out, mine = (rank - i) % size, (rank - i - 1) % size
        yield Send(right, out, out + 1), Recv(left, mine, mine + 1)


def all_reduce(rank, size):
    """Reduce-scatter, then all-gather.

    Cost: 2 (P-1) (alpha + beta M/P) + (P-1) gamma M/P. Source: as `reduce_scatter`.
    """
    yield from reduce_scatter(rank, size)
    yield from all_gather(rank, size)


def pieces(size):
    """Return into how many pieces the pipelines cut the buffer."""
    return PIECES * size


def broadcast(rank, size, root=0):
    """Pass the buffer of `root` along the ring in C = 4 P pieces; the last rank passes nothing on.

    Cost: (P - 2 + C) (alpha + beta M/C). For short messages see `tree`.
    Source: van de Geijn and others, Collective communication: theory, practice, and experience,
    2007, section 6.
    """
    behind, ahead = (rank - 1) % size, (rank + 1) % size
    place, chunks = (rank - root) % size, pieces(size)
    for i in range(chunks + 1):
        arrives, leaves = place > 0 and i < chunks, place < size - 1 and i > 0
        yield (*((Send(ahead, i - 1, i),) if leaves else ()),
               *((Recv(behind, i, i + 1),) if arrives else ()))


def reduce(rank, size, root=0):
    """Sum along the ring towards `root` in C = 4 P pieces: broadcast backwards.

    Cost: (P - 2 + C) (alpha + beta M/C) + (P - 2 + C) gamma M/C. Source: as `broadcast`.
    """
    behind, ahead = (rank - 1) % size, (rank + 1) % size
    place, chunks = (rank - root) % size, pieces(size)
    for i in range(chunks + 1):
        arrives, leaves = place < size - 1 and i < chunks, place > 0 and i > 0
        yield (*((Send(behind, i - 1, i),) if leaves else ()),
               *((Fold(ahead, i, i + 1),) if arrives else ()))


def _hop(size, nbytes, machine, nodes):
    return link_of(machine, nodes, shifted, size, 1).seconds(nbytes)


def reduce_scatter_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `reduce_scatter`."""
    share = nbytes / size
    return (size - 1) * (_hop(size, share, machine, nodes) + machine.gamma * share)


def all_gather_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_gather`."""
    return (size - 1) * _hop(size, nbytes / size, machine, nodes)


def all_reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_reduce`."""
    return (reduce_scatter_cost(size, nbytes, machine, nodes)
            + all_gather_cost(size, nbytes, machine, nodes))


def broadcast_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `broadcast`."""
    chunks = pieces(size)
    return (size - 2 + chunks) * _hop(size, nbytes / chunks, machine, nodes)


def reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `reduce`."""
    chunks = pieces(size)
    return (broadcast_cost(size, nbytes, machine, nodes)
            + (size - 2 + chunks) * machine.gamma * nbytes / chunks)
