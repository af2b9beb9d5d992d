"""Machine: what a message and an addition cost on each kind of link. Not what is sent: `ring` etc.

The model is Hockney's, one port and full duplex: a message of n bytes occupies the sender's way out
and the receiver's way in for `alpha + beta * n` seconds; combining n bytes takes `gamma * n`. Links
are of two kinds, within a node (intra) and between nodes (inter). The messages that the ranks of
one node send to other nodes in the same round share its adapters.
"""

from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple


class Link(NamedTuple):
    """One kind of link: `alpha` seconds a message, `beta` seconds a byte."""

    alpha: float
    beta: float

    def seconds(self, nbytes):
        """Return how long a message of `nbytes` takes."""
        return self.alpha + self.beta * nbytes


@dataclass(frozen=True)
class Machine:
    """alpha and beta of both kinds of link, gamma (s per byte reduced), adapters per node."""

    intra: Link
    inter: Link
    gamma: float
    adapters: int = 1

    def between(self, flows):
        """Return the Link between nodes when `flows` ranks of a node use it at one time."""
        return Link(self.inter.alpha, self.inter.beta * max(1.0, flows / self.adapters))

    def link(self, pairs, nodes=None):
        """Return the slowest Link for messages `pairs` of (source, target) sent at one time.

        nodes: a tuple of node numbers per rank, or None if all ranks share one node.
        """
        crossing = nodes and [(a, b) for a, b in pairs if nodes[a] != nodes[b]]
        if not crossing:
            return self.intra
        leaving = Counter(nodes[a] for a in {a for a, _ in crossing})
        arriving = Counter(nodes[b] for b in {b for _, b in crossing})
        shared = self.between(max(*leaving.values(), *arriving.values()))
        return Link(max(self.intra.alpha, shared.alpha), max(self.intra.beta, shared.beta))


@lru_cache(maxsize=1024)
def link_of(machine, nodes, pairs, *arguments):
    """Return `machine.link` of the messages `pairs(*arguments)`.

    Cached: the costs of every message size ask for the same links, each a pass over all ranks.
    """
    return machine.link(list(pairs(*arguments)), nodes)


def shifted(size, distance):
    """Return the messages of every rank to the one `distance` further on."""
    return [(rank, (rank + distance) % size) for rank in range(size)]


# intra: two ranks in shared memory of a small virtual machine, plans in C over MPICH (5.6 us and
# 16 MiB in 3.4 ms). inter: 10 Gbit/s Ethernet as fitted from published all-reduce times. Both are
# only there to rank algorithms until the tuner has measured the machine at hand.
DEFAULT = Machine(intra=Link(5.6e-6, 2.0e-10), inter=Link(15e-6, 8.72e-10), gamma=1.0e-10)
