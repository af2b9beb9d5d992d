"""Recursive doubling and halving: about log2 P rounds, partners at distances that double or halve.

Doubling on the whole buffer is best for short messages; halving, then doubling (Rabenseifner) is
best where rounds are dear and the message is not short. Unless P is a power of two both carry up to
twice the bytes of `ring`.

Any P = 2^q + r, r < 2^q: of each of the first r pairs of ranks (2i, 2i + 1) the even one is a core
and the odd one its guest; every other rank is a core. Guests are folded in first and served last,
and 2^q cores, numbered in the order of their ranks, do the work.

THE FIXED TREE. Every reproducible algorithm sums each element over this tree of the ranks, whatever
the chunk, the root and the place of the ranks:

    first the pairs (0, 1), (2, 3), ..., (2r - 2, 2r - 1) are added: 2^q values, in rank order;
    then value i and value i + d are added, for d = 2^(q-1), ..., 2, 1 and i < d.

    P = 6:   (((0 + 1) + 4) + ((2 + 3) + 5))
"""

from mpitrain.collectives.machine import link_of
from mpitrain.collectives.step import Fold, Recv, Send


def fixed_tree(size):
    """Return the fixed tree of `size` ranks as nested pairs.

    >>> fixed_tree(6)
    (((0, 1), 4), ((2, 3), 5))
    """
    count, guests = split(size)
    values = [(2 * i, 2 * i + 1) if i < guests else i + guests for i in range(count)]
    while count > 1:
        count //= 2
        values = [(values[i], values[i + count]) for i in range(count)]
    return values[0]


def split(size):
    """Return (2^q, r) of size = 2^q + r, r < 2^q.

    >>> split(6)
    (4, 2)
    """
    count = 1 << (size.bit_length() - 1)
    return count, size - count


def core(rank, guests):
    """Return the number of the core that `rank` is, or whose guest it is."""
    return rank // 2 if rank < 2 * guests else rank - guests


def first(number, guests):
    """Return the lowest rank of core `number`, which is also its first chunk."""
    return 2 * number if number < guests else number + guests


def is_guest(rank, guests):
    """Return whether `rank` is folded in and served, and takes no part in between."""
    return rank < 2 * guests and rank % 2 == 1


def distances(count):
    """Return count/2, ..., 2, 1.

    >>> distances(8)
    [4, 2, 1]
    """
    return [1 << bit for bit in reversed(range(count.bit_length() - 1))]


def doubling(rank, size):
    """All-reduce: exchange the whole buffer with a partner at each distance.

    Cost: log2 P (alpha + (beta + gamma) M); if P is no power of two, log2 of the next lower one,
    and 2 (alpha + beta M) + gamma M more. Sums over the fixed tree.
    Source: Thakur, Rabenseifner and Gropp, Optimization of collective communication operations in
    MPICH, 2005, section 4.5.
    """
    count, guests = split(size)
    if is_guest(rank, guests):
        yield (Send(rank - 1, 0, 1),)
        yield (Recv(rank - 1, 0, 1),)
        return
    mine, host = core(rank, guests), rank < 2 * guests
    if host:
        yield (Fold(rank + 1, 0, 1),)
    for distance in distances(count):
        peer = first(mine ^ distance, guests)
        yield Send(peer, 0, 1), Fold(peer, 0, 1)
    if host:
        yield (Send(rank + 1, 0, 1),)


def rabenseifner(rank, size):
    """All-reduce: halve the span and the distance each round, then double both.

    Cost: 2 log2 P alpha + (P-1)/P (2 beta + gamma) M; if P is no power of two, that of the next
    lower one, and 2 (alpha + beta M) + gamma M more. Sums over the fixed tree.
    Source: Rabenseifner, Optimization of collective reduction operations, 2004, section 2.
    """
    count, guests = split(size)
    if is_guest(rank, guests):
        yield (Send(rank - 1, 0, count),)
        yield (Recv(rank - 1, 0, count),)
        return
    mine, host = core(rank, guests), rank < 2 * guests
    if host:
        yield (Fold(rank + 1, 0, count),)
    for distance in distances(count):
        peer, low, other = mine ^ distance, mine & -distance, (mine ^ distance) & -distance
        peer = first(peer, guests)
        yield Send(peer, other, other + distance), Fold(peer, low, low + distance)
    for distance in reversed(distances(count)):
        peer, low, other = mine ^ distance, mine & -distance, (mine ^ distance) & -distance
        peer = first(peer, guests)
        yield Send(peer, low, low + distance), Recv(peer, other, other + distance)
    if host:
        yield (Send(rank + 1, 0, count),)


def cores(size):
    """Return how many chunks Rabenseifner's all-reduce has: one a core."""
    return split(size)[0]


def guest_pairs(guests):
    """Return the messages of the guests to their hosts."""
    return [(2 * i + 1, 2 * i) for i in range(guests)]


def _partners(size, distance):
    count, guests = split(size)
    return [(first(i, guests), first(i ^ distance, guests)) for i in range(count)]


def exchange(size, distance, machine, nodes=None):
    """Return the slowest link when every core exchanges with its partner at `distance`."""
    if nodes is None:
        return machine.intra
    return link_of(machine, nodes, _partners, size, distance)


def guests_cost(size, nbytes, machine, nodes=None):
    """Return the seconds for folding guests in and serving them the result."""
    _, guests = split(size)
    if not guests:
        return 0.0
    link = link_of(machine, nodes, guest_pairs, guests)
    return 2 * link.seconds(nbytes) + machine.gamma * nbytes


def doubling_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `doubling`."""
    count, _ = split(size)
    return guests_cost(size, nbytes, machine, nodes) + sum(
        exchange(size, distance, machine, nodes).seconds(nbytes) + machine.gamma * nbytes
        for distance in distances(count))


def rabenseifner_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `rabenseifner`."""
    count, _ = split(size)
    share = nbytes / count
    return guests_cost(size, nbytes, machine, nodes) + sum(
        2 * exchange(size, distance, machine, nodes).seconds(distance * share)
        + machine.gamma * distance * share
        for distance in distances(count))
