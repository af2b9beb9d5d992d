"""Orders nodes and ranks so that a ring crosses few switches and nodes.

Algorithms visit nodes in the order of their numbers. `number_by_switch` chooses these numbers.
"""

from collections.abc import Sequence
from functools import lru_cache


def number_in_order(nodes: Sequence[int]) -> tuple[int, ...]:
    """Return `nodes`, the node of each rank, numbered from 0 in the order of their first ranks.

    >>> number_in_order((7, 7, 3, 7))
    (0, 0, 1, 0)
    """
    numbers: dict[int, int] = {}
    return tuple(numbers.setdefault(node, len(numbers)) for node in nodes)


def number_by_switch(nodes: Sequence[int], switches: Sequence[Sequence[str]]) -> tuple[int, ...]:
    """Return a node number for each rank such that the nodes below any switch are consecutive.

    Switches keep the order of their first ranks, so nodes that are grouped already keep theirs.

    Args:
        nodes: The node of each rank.
        switches: For each rank, the switches above its node from the top down; empty if unknown.

    >>> number_by_switch((0, 1, 2, 3), [("top", "b"), ("top", "a"), ("top", "b"), ("top", "a")])
    (0, 2, 1, 3)
    """
    first_rank: dict[tuple[str, ...], int] = {}
    keys: dict[int, list[int]] = {}
    for rank, (node, path) in enumerate(zip(nodes, switches, strict=True)):
        if node not in keys:
            above = [tuple(path[: depth + 1]) for depth in range(len(path))]
            keys[node] = [*(first_rank.setdefault(switch, rank) for switch in above), rank]
    numbers = {node: number for number, node in enumerate(sorted(keys, key=keys.__getitem__))}
    return tuple(numbers[node] for node in nodes)


@lru_cache(maxsize=64)
def ranks_by_node(nodes: tuple[int, ...]) -> tuple[int, ...]:
    """Return all ranks, sorted by the number of their node.

    >>> ranks_by_node((0, 1, 0, 1))
    (0, 2, 1, 3)
    """
    return tuple(sorted(range(len(nodes)), key=nodes.__getitem__))
