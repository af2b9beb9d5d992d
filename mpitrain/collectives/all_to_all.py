"""An all-to-all in one round: block r of a rank's source reaches rank r, all blocks at once.

    source    | 0 | mine | 2 | 3 |  --> LEAVING
    target    | 0 | mine | 2 | 3 |  <-- ARRIVING

It works on two buffers, so it is two programs that run beside each other, and no row of the table.
A rank's own block is in neither. Among many ranks it floods the network, as `direct` does: there
the MPI library's own is better. Standard library only.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from mpitrain.collectives import direct
from mpitrain.collectives.algorithm import Algorithm, chunk_a_rank
from mpitrain.collectives.step import Recv, Send


def _leaving(rank: int, size: int) -> Iterator[tuple[Any, ...]]:
    peers = [(rank + ahead) % size for ahead in range(1, size)]
    yield tuple(Send(peer, peer, peer + 1) for peer in peers)


def _arriving(rank: int, size: int) -> Iterator[tuple[Any, ...]]:
    peers = [(rank - behind) % size for behind in range(1, size)]
    yield tuple(Recv(peer, peer, peer + 1) for peer in peers)


# Cost of both together: (P-1) (alpha + beta M/P), for its messages are those of an all-gather.
LEAVING = Algorithm("direct", "all_to_all", _leaving, chunk_a_rank, direct.all_gather_cost)
ARRIVING = Algorithm("direct", "all_to_all", _arriving, chunk_a_rank, direct.all_gather_cost)
