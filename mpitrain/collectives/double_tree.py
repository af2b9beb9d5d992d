"""Double binary tree: two trees, each sums and spreads half of the buffer in a pipeline of pieces.

About 2 log2 P rounds to the first result, as a tree, and about 2 M bytes for each rank, as a ring:
for middling messages on many ranks. An inner rank of one tree is a leaf of the other, so that all
links work. The trees take turns: first tree in even rounds, second in odd ones, which keeps it to
one message per peer and direction.

The first tree for P = 8, rank 0 the root:          0
                                                    4
                                                2       6
                                              1   3   5   7

A node at depth d sends piece k up at time (D - d) + k and down at time D + d + k, where D is the
greatest depth. Both ends put a message at the same time, hence no deadlock: the earliest time at
which any rank is can always pass.
"""

from collections import Counter
from functools import lru_cache

from mpitrain.collectives.step import Fold, Recv, Send

PIECES = 16  # of each tree: more serve long messages, fewer short ones


def chunks(size):
    """Return how many chunks the buffer has: the first half is the first tree's."""
    return 2 * PIECES


@lru_cache(maxsize=64)
def parents(size, second=False):
    """Return the parent of each rank, None for the root.

    >>> parents(8)
    (None, 2, 4, 2, 0, 6, 4, 6)
    """
    tree = [None] * size
    for rank in range(1, size):
        bit = rank & -rank
        above = (rank ^ bit) | (bit << 1)
        tree[rank] = above if above < size else rank ^ bit
    if not second:
        return tuple(tree)
    # mirrored if P is even, shifted by one if odd: either turns the leaves into inner ranks
    place = [size - 1 - r if size % 2 == 0 else (r + 1) % size for r in range(size)]
    other = [None] * size
    for rank, above in enumerate(tree):
        other[place[rank]] = None if above is None else place[above]
    return tuple(other)


@lru_cache(maxsize=64)
def depths(size, second=False):
    """Return the depth of each rank; the root has 0."""
    tree = parents(size, second)
    found = {tree.index(None): 0}

    def depth(rank):
        if rank not in found:
            found[rank] = depth(tree[rank]) + 1
        return found[rank]

    return tuple(depth(rank) for rank in range(size))


@lru_cache(maxsize=4096)
def _children(rank, size, second):
    return tuple(r for r, above in enumerate(parents(size, second)) if above == rank)


def _one_tree(rank, size, second):
    """Yield one tuple of steps for each time, empty where this rank has nothing to do."""
    above, below = parents(size, second)[rank], _children(rank, size, second)
    depth, deepest = depths(size, second)[rank], max(depths(size, second))
    base = PIECES * second

    def piece(time):
        return (base + time, base + time + 1) if 0 <= time < PIECES else None

    for time in range(2 * deepest + PIECES - 1):
        fold, up = piece(time - (deepest - depth - 1)), piece(time - (deepest - depth))
        down, spread = piece(time - (deepest + depth - 1)), piece(time - (deepest + depth))
        steps = [Fold(child, *fold) for child in below if fold]
        if above is not None:
            steps += [Send(above, *up)] if up else []
            steps += [Recv(above, *down)] if down else []
        yield (*steps, *(Send(child, *spread) for child in below if spread))


def all_reduce(rank, size):
    """Sum each half up its tree and spread it down again, in C = 16 pieces each.

    Cost, from above: 6 (2 D + C - 1) (alpha + beta M / 2C) + 4 (2 D + C - 1) gamma M / 2C with the
    depth D = log2 P rounded up: in one time the busiest rank of each tree has three messages in,
    three out and two folds (fewer for P < 5), and the two trees' are taken to follow one another.
    Source: Sanders, Speck and Traeff, Two-tree algorithms for full bandwidth broadcast, reduction
    and scan, 2009; the tree's shape is that of NCCL.
    """
    trees = [list(_one_tree(rank, size, second)) for second in (False, True)]
    for time in range(max(map(len, trees))):
        for tree in trees:
            if time < len(tree):
                yield tree[time]


@lru_cache(maxsize=64)
def _load(size, machine, nodes):
    """Return (times, the most messages and folds of a rank at one time, the slowest Link)."""
    messages = folds = 0
    pairs = []
    for second in (False, True):
        edges = [(r, above) for r, above in enumerate(parents(size, second)) if above is not None]
        children = Counter(above for _, above in edges)
        folds += max(children.values())
        messages += max(children[r] + 1 for r, _ in edges)
        pairs += edges + [(above, r) for r, above in edges]
    return 2 * max(depths(size)) + PIECES - 1, messages, folds, machine.link(pairs, nodes)


def all_reduce_cost(size, nbytes, machine, nodes=None):
    """Return an estimate, from above, of the seconds of `all_reduce`."""
    times, messages, folds, link = _load(size, machine, nodes)
    share = nbytes / chunks(size)
    return times * (messages * link.seconds(share) + folds * machine.gamma * share)
