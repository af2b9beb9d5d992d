"""An all-to-all in one round: block r of each rank's source goes to rank r.

It has two buffers, so it is two concurrent programs and is not in the algorithm table. Neither
copies the rank's own block. With many ranks it floods the network, and the MPI library is faster.
"""

from collections.abc import Iterator

from mpitrain.collectives import direct
from mpitrain.collectives.algorithm import Algorithm, chunk_a_rank
from mpitrain.collectives.step import Recv, Send


def _sends(rank: int, size: int) -> Iterator[tuple[Send, ...]]:
    peers = [(rank + ahead) % size for ahead in range(1, size)]
    yield tuple(Send(peer, peer, peer + 1) for peer in peers)


def _receives(rank: int, size: int) -> Iterator[tuple[Recv, ...]]:
    peers = [(rank - behind) % size for behind in range(1, size)]
    yield tuple(Recv(peer, peer, peer + 1) for peer in peers)


# Both together cost (P-1) (alpha + beta M/P): the messages are those of an all-gather.
SENDS = Algorithm("direct", "all_to_all", _sends, chunk_a_rank, direct.all_gather_cost)
RECEIVES = Algorithm("direct", "all_to_all", _receives, chunk_a_rank, direct.all_gather_cost)
