"""The exchange that gossip uses: each rank sends its buffer's first half and receives the second.

The two ends of a message have different offsets, which `prove` cannot check, so it is not in the
algorithm table.
"""

from collections.abc import Iterator, Sequence

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.machine import Machine
from mpitrain.collectives.step import Recv, Send


def algorithm(to: int, source: int) -> Algorithm:
    """Return the swap that sends to `to` and receives from `source`; the own rank means nobody."""

    def program(rank: int, size: int) -> Iterator[tuple[Send | Recv, ...]]:
        yield tuple(step for step in (Send(to, 0, 1), Recv(source, 1, 2)) if step.peer != rank)

    return Algorithm("swap", "swap", program, lambda size: 2, cost)


def cost(size: int, nbytes: float, machine: Machine, nodes: Sequence[int] | None = None) -> float:
    """Return alpha + beta nbytes/2, in seconds, if no two ranks send to the same one.

    On several nodes, all ranks of the fullest node share its link.
    """
    link = machine.intra
    if nodes is not None and len(set(nodes)) > 1:
        link = machine.between(max(map(list(nodes).count, nodes)))
    return link.seconds(nbytes / 2)
