"""Hierarchical collectives: within the node, between the nodes, within the node again.

Best where links between nodes are slower than those within: only a node's share crosses, M times
2 (m-1)/m for m nodes, in 2 (m-1) messages a rank where a flat ring has 2 (P-1). On one node it is
the `ring`.

A node's first L ranks, L being the smallest node's number of ranks, are its lanes. The lanes l of
all nodes are twins: they exchange share l of the buffer. All-reduce takes any shape and placement:
a rank beyond the lanes (surplus) is folded into one of its node's lanes first and served last.
Reduce-scatter and all-gather need nodes of equal size: see `even`. They take any placement, with
the fewest messages where the ranks are dealt to the nodes in turn (cyclic).
"""

from dataclasses import replace
from functools import lru_cache

from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import chunk_a_rank
from mpitrain.collectives.choose import choose_between
from mpitrain.collectives.step import Fold, Recv, Send, remap

SEGMENT = 8 << 20  # bytes: long buffers are cut, and the parts of a segment overlap its neighbours'
# 16 MiB on two nodes of two ranks, cut and uncut: 169 and 246 ms at 1 Gbit/s, 82 and 77 at 10.


@lru_cache(maxsize=64)
def members(nodes):
    """Return the ranks of each node, nodes in the order of their numbers.

    >>> members((7, 7, 3, 7, 3))
    ((2, 4), (0, 1, 3))
    """
    found = {}
    for rank, node in enumerate(nodes):
        found.setdefault(node, []).append(rank)
    return tuple(tuple(found[node]) for node in sorted(found))


def place_of(rank, nodes):
    """Return (teams, number of lanes, my node's place, my place in it)."""
    teams = members(nodes)
    home = next(i for i, team in enumerate(teams) if rank in team)
    return teams, min(map(len, teams)), home, teams[home].index(rank)


def chunks(size, nodes, cut=chunk_a_rank):
    """Return how many chunks all-reduce has: lanes times those of the all-reduce between nodes."""
    teams = members(nodes)
    return min(map(len, teams)) * cut(len(teams))


def all_reduce(rank, size, nodes, between=ring.all_reduce, cut=chunk_a_rank):
    """Reduce-scatter among my node's lanes, all-reduce among twins, all-gather among the lanes.

    between: the program of the all-reduce among twins, which cuts a share into cut(nodes) chunks.
    Cost, L lanes, m nodes, i within and e between nodes, where L ranks share the adapters:
    2 (L-1) (alpha_i + beta_i M/L) + 2 (m-1) (alpha_e + beta_e M/(L m)) + gamma (L m - 1)/(L m) M;
    with s surplus ranks on the fullest node, ceil(s/L) times 2 (alpha_i + beta_i M) + gamma M more.
    Source: Jia and others, Highly scalable deep learning training system with mixed-precision,
    2018, section 4.3; surplus ranks are ours.
    """
    teams, lanes, home, place = place_of(rank, nodes)
    team, unit = teams[home], cut(len(teams))
    total = lanes * unit
    if place >= lanes:
        yield (Send(team[place % lanes], 0, total),)
        yield (Recv(team[place % lanes], 0, total),)
        return
    surplus = team[lanes + place::lanes]
    twins = [other[place] for other in teams]
    for peer in surplus:
        yield (Fold(peer, 0, total),)
    yield from remap(ring.reduce_scatter(place, lanes), team, unit=unit)
    yield from remap(between(home, len(teams)), twins, base=place * unit)
    yield from remap(ring.all_gather(place, lanes), team, unit=unit)
    for peer in surplus:
        yield (Send(peer, 0, total),)


def all_gather(rank, size, nodes):
    """Gather the chunks of my twins between the nodes, then those of all lanes within the node.

    Cost: (m-1) (alpha_e + beta_e M/P) + (L-1) (k alpha_i + beta_i M/L), where the chunks of a lane
    lie in k runs: 1 if ranks are placed cyclically, m if in blocks; where lanes differ in their
    runs (other placements) an estimate. Source: as `all_reduce`.
    """
    teams, _, home, place = place_of(rank, nodes)
    yield from gather_between(rank, size, nodes)
    yield from _circulate(place, teams[home], list(zip(*teams, strict=True)))


def gather_between(rank, size, nodes):
    """Do the part of `all_gather` between the nodes: gather the chunks of my twins."""
    teams, _, home, place = place_of(rank, nodes)
    twins = [other[place] for other in teams]
    yield from _circulate(home, twins, [(twin,) for twin in twins])


def reduce_scatter(rank, size, nodes):
    """Reduce the chunks of each lane within the node, then each chunk between its twins.

    Cost: (L-1) (k alpha_i + (beta_i + gamma) M/L) + (m-1) (alpha_e + (beta_e + gamma) M/P), k as in
    `all_gather`. Source: as `all_reduce`.
    """
    teams, _, home, place = place_of(rank, nodes)
    yield from _collect(place, teams[home], list(zip(*teams, strict=True)))
    yield from scatter_between(rank, size, nodes)


def scatter_between(rank, size, nodes):
    """Do the part of `reduce_scatter` between the nodes: reduce my chunk, and each twin its own."""
    teams, _, home, place = place_of(rank, nodes)
    twins = [other[place] for other in teams]
    yield from _collect(home, twins, [(twin,) for twin in twins])


def _circulate(place, peers, shares):
    """Yield a ring all-gather among `peers`; shares[i] are the chunks that peer i begins with."""
    for steps in ring.all_gather(place, len(peers)):
        yield from _spread(steps, peers, shares)


def _collect(place, peers, shares):
    """Yield a ring reduce-scatter among `peers`; shares[i] are the chunks that peer i ends with."""
    for steps in ring.reduce_scatter(place, len(peers)):
        yield from _spread(steps, peers, shares)


def _spread(steps, peers, shares):
    """Yield rounds in which a step's chunk is a whole share, one run of it at a time."""
    parts = [[type(step)(peers[step.peer], lo, hi) for lo, hi in runs(shares[step.lo])]
             for step in steps]
    for i in range(max(map(len, parts))):
        yield tuple(part[i] for part in parts if i < len(part))


def runs(numbers):
    """Return the spans of consecutive `numbers`, in ascending order.

    >>> runs((2, 3, 4, 7))
    [(2, 5), (7, 8)]
    """
    spans = []
    for number in sorted(numbers):
        if spans and spans[-1][1] == number:
            spans[-1] = spans[-1][0], number + 1
        else:
            spans.append((number, number + 1))
    return spans


def even(size, nodes):
    """Return why these nodes are refused, or None: all must have the same number of ranks."""
    sizes = [len(team) for team in members(nodes)]
    if min(sizes) == max(sizes):
        return None
    return (f"nodes have between {min(sizes)} and {max(sizes)} ranks; "
            f"it needs the same number on each")


def blocks(nodes):
    """Return how many ranks each node has, if all have as many and the next ones; else 0.

    >>> blocks((0, 0, 1, 1)), blocks((0, 1, 0, 1)), blocks((0, 0, 0, 1))
    (2, 0, 0)
    """
    width = nodes.count(nodes[0])
    whole = all(nodes[at:at + width] == (nodes[at],) * width for at in range(0, len(nodes), width))
    return width if whole and len(set(nodes)) * width == len(nodes) else 0


def _links(machine, nodes):
    """Return (ranks of each node, lanes, nodes, Link within, Link between the nodes)."""
    teams = members(nodes)
    lanes = min(map(len, teams))
    return teams, lanes, len(teams), machine.intra, machine.between(lanes)


def all_reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_reduce`."""
    teams, lanes, count, within, between = _links(machine, nodes or (0,) * size)
    surplus = max(map(len, teams)) - lanes
    turns = -(-surplus // lanes)
    share, part = nbytes / lanes, nbytes / lanes / count
    return (turns * (2 * within.seconds(nbytes) + machine.gamma * nbytes)
            + (lanes - 1) * (2 * within.seconds(share) + machine.gamma * share)
            + (count - 1) * (2 * between.seconds(part) + machine.gamma * part))


def all_reduce_slots_cost(size, nbytes, machine, nodes=None):
    """Return the seconds where the parts within a node go through shared slots (executors.stages).

    Such a part takes the time of two short messages, and half of a message's for each byte. Of long
    buffers only one segment's parts are seen, for the others overlap the messages between nodes.
    """
    from mpitrain.collectives import TABLE
    teams, lanes, count, within, _ = _links(machine, nodes or (0,) * size)
    if count == 1 or len(teams) == size:
        return all_reduce_cost(size, nbytes, machine, nodes)
    share = nbytes / lanes
    name = choose_between(count, share, lanes, machine)
    shared = replace(machine, inter=machine.between(lanes))
    between = TABLE["all_reduce"][name].cost(count, share, shared, tuple(range(count)))
    part = 2 * within.alpha + within.beta / 2 * nbytes
    seen = 2 * within.alpha + within.beta / 2 * min(nbytes, SEGMENT)
    return max(between + 2 * seen, 2 * part)


def all_gather_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_gather`."""
    teams, lanes, count, within, between = _links(machine, nodes or (0,) * size)
    pieces = max(len(runs(share)) for share in zip(*teams, strict=True))
    return ((count - 1) * between.seconds(nbytes / size)
            + (lanes - 1) * (pieces * within.alpha + within.beta * nbytes / lanes))


def all_gather_slots_cost(size, nbytes, machine, nodes=None):
    """Return the seconds where a node's ranks share slots (executors.stages), one block a time."""
    nodes = nodes or (0,) * size
    count = len(set(nodes))
    if count in (1, size) or not blocks(nodes):
        return all_gather_cost(size, nbytes, machine, nodes)
    _, _, _, within, between = _links(machine, nodes)
    return ((count - 1) * between.seconds(nbytes / size)
            + count * 2 * within.alpha + within.beta / 2 * nbytes)


def reduce_scatter_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `reduce_scatter`."""
    _, lanes, count, _, _ = _links(machine, nodes or (0,) * size)
    reduced = (lanes - 1) * nbytes / lanes + (count - 1) * nbytes / size
    return all_gather_cost(size, nbytes, machine, nodes) + machine.gamma * reduced


def reduce_scatter_slots_cost(size, nbytes, machine, nodes=None):
    """Return the seconds where a node's ranks share slots (executors.stages), one block a time."""
    count = len(set(nodes or (0,)))
    if count in (1, size) or not blocks(nodes):
        return reduce_scatter_cost(size, nbytes, machine, nodes)
    return (all_gather_slots_cost(size, nbytes, machine, nodes)
            + machine.gamma * (count - 1) * nbytes / size)
