"""Recursive halving and doubling where chunk r must end on, or start from, rank r: any P.

The two halves of Rabenseifner's all-reduce as collectives of their own, best where rounds are dear;
for long messages on a P that is no power of two see `ring`. Cores, guests and the fixed tree are
those of `recursive`; a core works for the chunks of its guest too.

The last round of the halving sends a guest's chunk to the guest itself: its host sends what the
host's side has (Recv), the host's partner what the other side has (Fold). So the sum becomes
complete where the chunk is owned, as `complete` wants it.
"""

from mpitrain.collectives.machine import link_of
from mpitrain.collectives.recursive import (
    core,
    distances,
    exchange,
    first,
    guest_pairs,
    is_guest,
    split,
)
from mpitrain.collectives.step import Fold, Recv, Send


def _span(number, distance, size):
    """Return (lo, hi): the chunks of the group of `distance` cores that core `number` is in."""
    count, guests = split(size)
    low = number & -distance
    return first(low, guests), size if low + distance == count else first(low + distance, guests)


def halving(rank, size):
    """Reduce-scatter: send the half of the chunks on the partner's side, and fold mine.

    Cost: log2 P alpha + (P-1)/P (beta + gamma) M; with r guests see `halving_cost`: about
    alpha + (beta + gamma) M more. Sums over the fixed tree.
    Source: Thakur, Rabenseifner and Gropp, 2005, section 4.2; the last round with guests is ours.
    """
    count, guests = split(size)
    mine = core(rank, guests)
    beside = mine ^ 1
    if is_guest(rank, guests):
        yield (Send(rank - 1, 0, size),)
        yield (Recv(rank - 1, rank, rank + 1),)
        yield (Fold(first(beside, guests), rank, rank + 1),)
        return
    if mine < guests:
        yield (Fold(rank + 1, 0, size),)
    for distance in distances(count)[:-1]:
        peer = mine ^ distance
        yield (Send(first(peer, guests), *_span(peer, distance, size)),
               Fold(first(peer, guests), *_span(mine, distance, size)))
    peer = first(beside, guests)
    to_my_guest = (Send(rank + 1, rank + 1, rank + 2),) if mine < guests else ()
    to_its_guest = (Send(peer + 1, peer + 1, peer + 2),) if beside < guests else ()
    yield (*to_my_guest, Send(peer, peer, peer + 1), *to_its_guest, Fold(peer, rank, rank + 1))


def doubling(rank, size):
    """All-gather: exchange all chunks held with a partner at distances 1, 2, 4, ...

    Cost: log2 P alpha + (P-1)/P beta M; with guests see `doubling_cost`: about 2 alpha + beta M
    more. Source: Thakur, Rabenseifner and Gropp, 2005, section 4.1.
    """
    count, guests = split(size)
    if is_guest(rank, guests):
        yield (Send(rank - 1, rank, rank + 1),)
        yield (Recv(rank - 1, 0, size),)
        return
    mine = core(rank, guests)
    if mine < guests:
        yield (Recv(rank + 1, rank + 1, rank + 2),)
    for distance in reversed(distances(count)):
        peer = mine ^ distance
        yield (Send(first(peer, guests), *_span(mine, distance, size)),
               Recv(first(peer, guests), *_span(peer, distance, size)))
    if mine < guests:
        yield (Send(rank + 1, 0, size),)


def _widest(distance, size):
    """Return how many chunks the group of the first `distance` cores has: no other has more."""
    return distance + min(distance, split(size)[1])


def _last_pairs(size):
    """Yield who sends to whom in the last round of the halving."""
    count, guests = split(size)
    for number in range(count):
        peer, rank = number ^ 1, first(number, guests)
        yield rank, first(peer, guests)
        if peer < guests:
            yield rank, first(peer, guests) + 1
        if number < guests:
            yield rank, rank + 1


def halving_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `halving`.

    r > 0 guests folded in: alpha + (beta + gamma) M; at distance d: alpha + (beta + gamma)
    (d + min(d, r)) M/P; the last round: (1 + min(r, 2)) (alpha + beta M/P) + gamma M/P.
    """
    count, guests = split(size)
    share = nbytes / size
    seconds = 0.0
    if guests:
        link = link_of(machine, nodes, guest_pairs, guests)
        seconds = link.seconds(nbytes) + machine.gamma * nbytes
    for distance in distances(count)[:-1]:
        span = _widest(distance, size) * share
        seconds += exchange(size, distance, machine, nodes).seconds(span) + machine.gamma * span
    last = link_of(machine, nodes, _last_pairs, size).seconds(share)
    return seconds + (1 + min(guests, 2)) * last + machine.gamma * share


def doubling_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `doubling`: at distance d alpha + beta (d + min(d, r)) M/P.

    With guests, 2 alpha + beta (M/P + M) for their chunks and their results.
    """
    count, guests = split(size)
    share = nbytes / size
    seconds = sum(exchange(size, distance, machine, nodes).seconds(_widest(distance, size) * share)
                  for distance in distances(count))
    if guests:
        link = link_of(machine, nodes, guest_pairs, guests)
        seconds += link.seconds(share) + link.seconds(nbytes)
    return seconds
