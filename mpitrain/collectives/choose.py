"""Which algorithm for so many bytes on these ranks: a measured table first, then the cost model.

Pure: the same arguments give the same name on every rank, so nothing is negotiated. Not here:
measuring, which is the tuner's; `measured` says what it writes.
"""

from dataclasses import replace
from functools import lru_cache
from math import inf

from mpitrain.collectives.machine import DEFAULT

FEW = 8       # nodes whose messages to all others at once do not flood a network
NEARLY = 1.05  # times the least cost: up to 4 MiB on 2 nodes, and 64 KiB on 4
NEARLY_DIRECT = 1.015  # the same for `direct`, which sends more messages: from 1.4 MB on 4 nodes


@lru_cache(maxsize=4096)
def choose(collective, size, nbytes, nodes=None, machine=DEFAULT, reproducible=False,
           measured=None, slots=False):
    """Return the name of the best algorithm. Local; equal on all ranks for equal arguments.

    nbytes: of the whole buffer. nodes: a tuple of node numbers per rank, None if all share one.
    reproducible: only algorithms that sum each element over the fixed tree (those that do not sum
    at all remain). measured: a `Measured`; its row wins where it has one for these ranks and may be
    library, its machine replaces `machine`. slots: the ranks of each node share slots, which makes
    hierarchical faster. Of equal costs the row that the table lists first wins. Among few nodes of
    a rank each, fewer rounds win if they cost little more (`direct`, else `recursive_doubling`): in
    every round a rank waits for the slowest of its peers, which the model does not know.
    Cost: O(P log P) on the first call, O(P) later; raises ValueError for an unknown collective.
    """
    from mpitrain.collectives import TABLE  # the table's rows import nothing of this module
    if collective not in TABLE:
        raise ValueError(f"collective={collective!r}: choose one of {', '.join(TABLE)}")
    fit = {name: row for name, row in TABLE[collective].items()
           if row.refuses(size, nodes) is None and (row.reproducible or not reproducible)}
    if measured:
        name = measured.find(collective, size, len(set(nodes or (0,))), nbytes)
        if name in fit or (name == "library" and not reproducible):
            return name
        machine = measured.machine
    costs = {name: row.cost(size, nbytes, machine, nodes, slots) for name, row in fit.items()}
    least = min(costs.values())
    if 1 < size == len(set(nodes or ())) <= FEW:
        if size > 2 and costs.get("direct", inf) <= NEARLY_DIRECT * least:
            return "direct"
        if costs.get("recursive_doubling", inf) <= NEARLY * least:
            return "recursive_doubling"
    # a hair more than the least: forms that are equal on paper differ in their last bits
    return next(name for name in costs if costs[name] <= least * (1 + 1e-9))


def choose_between(count, nbytes, lanes, machine=DEFAULT):
    """Return the name of the best all-reduce of `nbytes` among `count` nodes, one rank of each.

    lanes: how many such all-reduces go on at once, sharing the nodes' adapters.
    """
    shared = replace(machine, inter=machine.between(lanes))
    name = choose("all_reduce", count, nbytes, nodes=tuple(range(count)), machine=shared)
    return "ring" if name == "hierarchical" else name  # the same, where no node has two ranks
