"""How long messages between nodes are cut, found out in milliseconds where no table says it.

Nodes pair off, and one rank of each sends its partner a message and then has one back. No try can
be shorter than the link needs, so the quickest counts; of the pairs, the slowest. What the ranks
waited for a core is not the link's: where cores are short, long pieces are better on slow links,
too. What an algorithm costs is another question: `tuning` takes minutes for it.
"""

import time
from pathlib import Path

import numpy

from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import PIECE, Message, Plan, Round, piece_on
from mpitrain.utils import rdma

SECONDS = 0.05  # after so many no further try begins


def there_and_back(rank, nodes):
    """Return the Plan by which the first ranks of two nodes send each other one PIECE. Pure.

    Shorter messages say less: MPICH sends them by another way, which is slow on fast links. So do
    both directions at one time, which may take turns. Of an odd number of nodes the last has no
    partner; its link is taken for one like the others.
    """
    leaders = [nodes.index(node) for node in sorted(set(nodes))]
    rounds = ()
    for first, second in zip(leaders[::2], leaders[1::2], strict=False):
        if rank in (first, second):
            message = Message(first + second - rank, False, 0, PIECE),
            there, back = Round((), message, ()), Round(message, (), ())
            rounds = (there, back) if rank == first else (back, there)
    return Plan("there_and_back", "links", rank, len(nodes), DTYPES["uint8"], None, (0, PIECE),
                rounds, False)


def find_piece(engine, lane, rank, nodes, agree):
    """Return the bytes after which messages are cut, the same on all ranks. Collective.

    agree: a function that puts the highest values of all ranks into a numpy array. Cost: 20 ms at
    10 Gbit/s, 140 at 1. Raises what a Work's wait does.
    """
    plan = there_and_back(rank, nodes)
    buffer = numpy.zeros(plan.count, numpy.uint8)
    quickest = float("inf"), 0.0
    first = None  # when the first try had ended: it makes connections and awaits the last rank
    while True:
        begun, waited = time.perf_counter(), _waited()
        _exchange(engine, lane, plan, buffer)
        ended = time.perf_counter()
        quickest = min(quickest, (ended - begun, _waited() - waited))
        first = first or ended
        found = numpy.array([*quickest, ended - first])
        agree(found)
        piece = decide(*found)
        if piece is not None:
            return piece


def find_transport(engine, lane, rank, nodes):
    """Return `rdma.NodeTraffic.transport` of a message to another node; "" on ranks that send none.

    Collective.
    """
    plan = there_and_back(rank, nodes)
    buffer = numpy.zeros(plan.count, numpy.uint8)
    if plan.rounds:
        return rdma.measure(lambda: _exchange(engine, lane, plan, buffer), PIECE).transport
    _exchange(engine, lane, plan, buffer)
    return ""


def decide(seconds, waited, spent):
    """Return how long pieces are, or None if a further try may tell. Pure.

    seconds: of the quickest try there and back; waited: seconds of it in which a rank waited for a
    core, and its partner may have at another time; spent: seconds since the first try.
    """
    if piece_on(seconds / (2 * PIECE)) < PIECE and spent < SECONDS:
        return None
    return piece_on((seconds - 2 * waited) / (2 * PIECE))


def _exchange(engine, lane, plan, buffer):
    work = Work(engine, lane, "a message to another node and back")
    engine.run(lane, Operation(work, plan, buffer.ctypes.data, keep=buffer))
    work.wait()


def _waited():
    """Return the seconds in which this thread could run and had no core; 0 where none counts."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
    except (OSError, IndexError):
        return 0.0
