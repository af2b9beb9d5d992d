"""A swap: every rank sends one message to one peer and receives one, all in one round.

It is what gossip does in place of an all-reduce. The buffer is what leaves and then, as long, what
arrives:

    rank 0    | mine | theirs |  --\\/--  | mine | theirs |    rank 1

So the two ends of a message have different spans of their buffers: no row of the table, whose
programs `prove` takes. Standard library only.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.step import Recv, Send


def algorithm(to: int, source: int) -> Algorithm:
    """Return the swap of a rank that sends to rank `to` and receives from rank `source`.

    Itself means nobody. Cost: alpha + beta M, if no two ranks send to the same one.
    """

    def program(rank: int, size: int) -> Iterator[tuple[Any, ...]]:
        yield (
            *(Send(peer, 0, 1) for peer in (to,) if peer != rank),
            *(Recv(peer, 1, 2) for peer in (source,) if peer != rank),
        )

    return Algorithm("swap", "swap", program, lambda size: 2, cost)


def cost(size: int, nbytes: float, machine: Any, nodes: Any = None) -> float:
    """Return the seconds for a buffer of `nbytes`, half of which leaves.

    With nodes that of the slowest, where all ranks of a node send to others at once.
    """
    link = machine.intra
    if nodes is not None and len(set(nodes)) > 1:
        link = machine.between(max(map(list(nodes).count, nodes)))
    seconds: float = link.seconds(nbytes / 2)
    return seconds
