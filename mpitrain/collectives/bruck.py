"""Bruck's all-gather and its mirror image, a reduce-scatter: ceil(log2 P) exchanges for any P.

Best for short and middle messages where P is no power of two: the guests of `scattered` cost a
message of the whole buffer, the `ring` P - 1 rounds. Of long messages the ring is as good.

Rank r always holds a run of chunks that begins with its own, and takes what follows from rank
r + d, d = 1, 2, 4, ... Bruck rotates every rank's buffer so that each run is one piece; here chunks
stay where they belong, and a run that passes the buffer's end travels in two messages.

All-gather for P = 3, the chunks that each rank holds:

             rank 0  rank 1  rank 2
    start    0 . .   . 1 .   . . 2
    d = 1    0 1 .   . 1 2   0 . 2
    d = 2    0 1 2   0 1 2   0 1 2
"""

from mpitrain.collectives.machine import link_of, shifted
from mpitrain.collectives.step import Fold, Recv, Send


def exchanges(size):
    """Return [(distance, chunks that travel)] of the all-gather, in order.

    >>> exchanges(6)
    [(1, 1), (2, 2), (4, 2)]
    """
    found, distance = [], 1
    while distance < size:
        found.append((distance, min(distance, size - distance)))
        distance *= 2
    return found


def runs(begin, length, size):
    """Return the spans of `length` chunks from `begin` on, two if they pass the end.

    >>> runs(4, 3, 6)
    [(4, 6), (0, 1)]
    """
    end = begin + length
    return [(begin, end)] if end <= size else [(begin, size), (0, end - size)]


def all_gather(rank, size):
    """Take from rank + d the run of chunks that it holds, d = 1, 2, 4, ...

    Cost: a alpha + (P-1)/P beta M, a = ceil(log2 P), and one more for each exchange of several
    chunks, where a run passes the end on some rank.
    Source: Bruck and others, Efficient algorithms for all-to-all communications in multiport
    message-passing systems, 1997, section 4; without the rotation.
    """
    for distance, length in exchanges(size):
        target, source = (rank - distance) % size, (rank + distance) % size
        yield (*(Send(target, *run) for run in runs(rank, length, size)),
               *(Recv(source, *run) for run in runs(source, length, size)))


def reduce_scatter(rank, size):
    """Give rank + d the sums of the chunks nearer to it, d = ..., 4, 2, 1: `all_gather` backwards.

    Cost: a alpha + (P-1)/P (beta + gamma) M, a as there. Each chunk is summed in another order.
    Source: as `all_gather`, the rounds in reverse.
    """
    for distance, length in reversed(exchanges(size)):
        target, source = (rank + distance) % size, (rank - distance) % size
        yield (*(Send(target, *run) for run in runs(target, length, size)),
               *(Fold(source, *run) for run in runs(rank, length, size)))


def all_gather_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_gather`."""
    share, seconds = nbytes / size, 0.0
    for distance, length in exchanges(size):
        link = link_of(machine, nodes, shifted, size, -distance)
        seconds += link.seconds(length * share) + (link.alpha if length > 1 else 0)
    return seconds


def reduce_scatter_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `reduce_scatter`."""
    return (all_gather_cost(size, nbytes, machine, nodes)
            + machine.gamma * (size - 1) * nbytes / size)
