"""Decide which nodes are bad, from what was measured on all of them. Pure."""

import statistics
from typing import NamedTuple

SHARE = 0.7  # of the median: less is bad; what is throttled by half has 0.5


class Node(NamedTuple):
    """What was measured on one node."""

    host: str
    flops: float        # of its slowest rank, per second
    links: dict         # {host: bytes per second} to other nodes
    gpus: int = 0       # that its ranks can use
    expected_gpus: int = 0  # one per rank, but no more than Slurm has granted


class Bad(NamedTuple):
    """A node to leave out, and why."""

    host: str
    why: str


def best(first, second):
    """Return [Node] with the better of two measurements of the same nodes.

    What disturbs a measurement makes it slower, never faster.
    """
    return [Node(a.host, max(a.flops, b.flops),
                 {peer: max(speed, b.links.get(peer, 0.0)) for peer, speed in a.links.items()},
                 b.gpus, b.expected_gpus)
            for a, b in zip(first, second, strict=True)]


def judge(nodes, share=SHARE):
    """Return ([Bad], [text]): the bad nodes, and links that are slow without a node being so.

    A node's link is judged by its fastest one: a slow node is slow to everybody, while the links
    of a good node to a slow one are slow as well. Two nodes have one link, which blames neither.
    """
    bad = {}
    usual = statistics.median_high(node.flops for node in nodes)
    most_gpus = max(node.gpus for node in nodes)  # 0 in a CPU job
    for node in nodes:
        if node.gpus < (expected := min(node.expected_gpus, most_gpus)):
            bad[node.host] = f"usable GPUs: {node.gpus}, expected {expected}"
        elif node.flops < share * usual:
            bad[node.host] = (f"computes {node.flops / 1e9:.1f} Gflop/s, "
                              f"{node.flops / usual:.0%} of the usual {usual / 1e9:.1f}")
    fastest = {node.host: max(node.links.values()) for node in nodes if node.links}
    usual = statistics.median_high(fastest.values()) if len(fastest) > 2 else 0.0
    for host, speed in fastest.items():
        if speed < share * usual:
            bad.setdefault(host, f"its fastest link has {speed / 1e6:.0f} MB/s, "
                                 f"{speed / usual:.0%} of the usual {usual / 1e6:.0f}")
    slow = [f"{node.host} - {peer}: {speed / 1e6:.0f} MB/s of the usual {usual / 1e6:.0f}"
            for node in nodes for peer, speed in node.links.items()
            if node.host < peer and speed < share * usual and not {node.host, peer} & set(bad)]
    return [Bad(host, why) for host, why in bad.items()], slow


def rounds(count):
    """Return rounds of disjoint pairs (a, b) of range(count): each two meet once.

    Source: the circle method of round-robin tournaments; an odd count has one waiting each round.
    """
    seats = [*range(count), *([None] if count % 2 else [])]
    found = []
    for _ in range(len(seats) - 1):
        half = len(seats) // 2
        pairs = zip(seats[:half], reversed(seats[half:]), strict=True)
        found.append([(a, b) for a, b in pairs if a is not None and b is not None])
        seats = [seats[0], seats[-1], *seats[1:-1]]
    return found
