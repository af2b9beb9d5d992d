"""Binomial trees: log2 P rounds of the whole buffer, to one root or from it.

Best for short messages; for long ones see `ring`, which passes pieces along. A reduction sums over
the fixed tree of `recursive` whatever the root: cores are numbered by exclusive or with the root's
core, so that the root is number 0 and partners stay partners. A broadcast serves the farthest
partner first, so that the buffer enters a node of consecutive ranks once, not once for each rank.
"""

from mpitrain.collectives.machine import link_of
from mpitrain.collectives.recursive import core, distances, exchange, first, guest_pairs, split
from mpitrain.collectives.step import Fold, Recv, Send


def _leader(number, guests, root):
    """Return the rank that works as core `number`: the root for its own core."""
    return root if core(root, guests) == number else first(number, guests)


def reduce(rank, size, root=0):
    """Fold halves into each other until `root` has the sum over the fixed tree.

    Cost: log2 P (alpha + (beta + gamma) M), log2 rounded up.
    Source: Thakur, Rabenseifner and Gropp, 2005, section 4.4.
    """
    count, guests = split(size)
    mine, goal = core(rank, guests), core(root, guests)
    leader = _leader(mine, guests, root)
    if rank != leader:
        yield (Send(leader, 0, 1),)
        return
    if mine < guests:
        yield (Fold(4 * mine + 1 - rank, 0, 1),)  # the other of the pair 2i, 2i + 1
    for distance in distances(count):
        peer = _leader(mine ^ distance, guests, root)
        if mine ^ goal >= distance:
            yield (Send(peer, 0, 1),)
            return
        yield (Fold(peer, 0, 1),)


def broadcast(rank, size, root=0):
    """Pass the buffer of `root` down the tree.

    Cost: log2 P (alpha + beta M), log2 rounded up. Source: as `reduce`, section 4.3.
    """
    count, guests = split(size)
    mine, goal = core(rank, guests), core(root, guests)
    leader = _leader(mine, guests, root)
    if rank != leader:
        yield (Recv(leader, 0, 1),)
        return
    for distance in distances(count):
        peer = _leader(mine ^ distance, guests, root)
        if (mine ^ goal) % (2 * distance) == distance:
            yield (Recv(peer, 0, 1),)
        elif (mine ^ goal) % (2 * distance) == 0:
            yield (Send(peer, 0, 1),)
    if mine < guests:
        yield (Send(4 * mine + 1 - rank, 0, 1),)


def all_reduce(rank, size):
    """Reduce to rank 0, then broadcast from it.

    Cost: 2 log2 P (alpha + beta M) + log2 P gamma M, log2 rounded up. Source: as `reduce`.
    """
    yield from reduce(rank, size)
    yield from broadcast(rank, size)


def _sends(size, distance):
    """Return who sends to whom at `distance` in a broadcast from rank 0."""
    count, guests = split(size)
    return [(first(i, guests), first(i + distance, guests)) for i in range(0, count, 2 * distance)]


def _guests_cost(size, nbytes, machine, nodes):
    guests = split(size)[1]
    return link_of(machine, nodes, guest_pairs, guests).seconds(nbytes) if guests else 0.0


def broadcast_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `broadcast`."""
    return _guests_cost(size, nbytes, machine, nodes) + sum(
        link_of(machine, nodes, _sends, size, distance).seconds(nbytes)
        for distance in distances(split(size)[0]))


def reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `reduce`."""
    rounds = (size - 1).bit_length()
    return _guests_cost(size, nbytes, machine, nodes) + rounds * machine.gamma * nbytes + sum(
        exchange(size, distance, machine, nodes).seconds(nbytes)
        for distance in distances(split(size)[0]))


def all_reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_reduce`."""
    return (reduce_cost(size, nbytes, machine, nodes)
            + broadcast_cost(size, nbytes, machine, nodes))
