"""Gossip graphs: which ranks exchange parameters, and with which weights.

The receiver of an `Edge` adds `weight` times the sender's values, and the sender keeps the rest, so
the sum over all ranks is preserved. If every rank receives as much as it gives, all converge to
the mean; otherwise push-sum corrects the bias (see `gossip_mixing`).

Sources: Lian et al., D-PSGD (NeurIPS 2017); Ying et al., Exponential graph is provably efficient
(NeurIPS 2021); Boyd et al., Randomized gossip algorithms (2006).
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import isqrt
from typing import NamedTuple
from zlib import crc32

import numpy
import torch

RANDOM_SAMPLES = 512  # exchanges over which the mixing rate of a random graph is estimated


class Edge(NamedTuple):
    sender: int
    receiver: int
    weight: float


class Matching(NamedTuple):
    """At most one message from and to each rank, by rank. A rank's own number means none."""

    to: tuple[int, ...]
    source: tuple[int, ...]
    weight: tuple[float, ...]  # of the received message


class Link(NamedTuple):
    """One rank's part of a `Matching`."""

    to: int
    source: int
    in_weight: float  # of the received message
    out_weight: float  # that the receiver gives to the sent message


def ring(size: int, turn: int, seed: int = 0) -> list[Edge]:
    return _circulant(size, sorted({1 % size, -1 % size} - {0}))


def exponential(size: int, turn: int, seed: int = 0) -> list[Edge]:
    return _circulant(size, [2**power for power in range((size - 1).bit_length())])


def one_peer(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Use the distances 1, 2, 4, ... in turn. With 2**k ranks, k exchanges give the exact mean."""
    return _circulant(size, [2 ** (turn % max(1, (size - 1).bit_length()))] if size > 1 else [])


def grid(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Use the most nearly square grid; its last row may be shorter."""
    columns = -(-size // max(1, isqrt(size)))
    links = [(rank, rank + 1) for rank in range(size - 1) if (rank + 1) % columns]
    links += [(rank, rank + columns) for rank in range(size - columns)]
    return metropolis([*links, *((b, a) for a, b in links)])


def pairs(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Draw new pairs in each turn. With an odd size, a rank sits out."""
    order = generator(turn, seed).permutation(size).tolist()
    return [Edge(order[i], order[i ^ 1], 0.5) for i in range(size - size % 2)]


def pair_links(size: int, turn: int, seed: int, rank: int) -> list[Link]:
    """Return `links_of` for the graph `pairs`, without building its edges."""
    order = generator(turn, seed).permutation(size)
    place = int((order == rank).argmax()) ^ 1
    peer, weight = (int(order[place]), 0.5) if place < size else (rank, 0.0)
    return [Link(peer, peer, weight, weight)]


def generator(turn: int, seed: int) -> numpy.random.RandomState:
    """Return the random numbers of exchange number `turn`, which are equal on all ranks."""
    return numpy.random.RandomState([crc32(str(seed).encode()), turn])


TABLE: Mapping[str, Callable[[int, int, int], list[Edge]]] = {
    graph.__name__: graph for graph in (one_peer, exponential, ring, grid, pairs)
}


def from_links(links: Sequence[tuple[int, int]]) -> list[Edge]:
    """Weight (sender, receiver) links: symmetrically if all are two-way, else equally by sender."""
    if {(b, a) for a, b in links} == set(links):
        return metropolis(links)
    degree = Counter(sender for sender, _ in links)
    return [Edge(sender, receiver, 1 / (degree[sender] + 1)) for sender, receiver in links]


def reachable(links: Iterable[tuple[int, int]]) -> set[int]:
    """Return the ranks to which a path of (sender, receiver) links leads from rank 0."""
    receivers = defaultdict(list)
    for sender, receiver in links:
        receivers[sender].append(receiver)
    found, newest = {0}, {0}
    while newest := {peer for rank in newest for peer in receivers[rank]} - found:
        found |= newest
    return found


def metropolis(links: Iterable[tuple[int, int]]) -> list[Edge]:
    """Give two-way links the symmetric Metropolis-Hastings weights."""
    links = list(links)
    degree = Counter(sender for sender, _ in links)
    return [Edge(a, b, 1 / (max(degree[a], degree[b]) + 1)) for a, b in links]


def _circulant(size: int, offsets: Sequence[int]) -> list[Edge]:
    weight = 1 / (len(offsets) + 1)
    return [
        Edge(rank, (rank + offset) % size, weight) for offset in offsets for rank in range(size)
    ]


def matchings(edges: Iterable[Edge], size: int) -> list[Matching]:
    """Divide `edges` into matchings, greedily and by distance."""
    found: list[tuple[list[int], list[int], list[float]]] = []
    for a, b, weight in sorted(edges, key=lambda e: ((e.receiver - e.sender) % size, e)):
        free = next((pairs for pairs in found if pairs[0][a] == a and pairs[1][b] == b), None)
        if free is None:
            found.append(free := (list(range(size)), list(range(size)), [0.0] * size))
        to, source, weights = free
        to[a], source[b], weights[b] = b, a, weight
    return [Matching(tuple(to), tuple(source), tuple(weights)) for to, source, weights in found]


def links_of(edges: Iterable[Edge], size: int, rank: int) -> list[Link]:
    """Return what `rank` sends and receives in each of the `matchings`."""
    return [
        Link(to[rank], source[rank], weight[rank], weight[to[rank]] if to[rank] != rank else 0.0)
        for to, source, weight in matchings(edges, size)
    ]


def imbalances(edges: Iterable[Edge], size: int) -> list[float]:
    """Return each rank's received minus given weight. Push-sum is needed unless all are zero."""
    totals = [0.0] * size
    for sender, receiver, weight in edges:
        totals[receiver] += weight
        totals[sender] -= weight
    return [total if abs(total) > 1e-12 else 0.0 for total in totals]


def mixer(edges: Iterable[Edge]) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return a function that multiplies a vector by the `mixing_matrix`, without forming it."""
    table = torch.tensor(list(edges), dtype=torch.float64, device="cpu").view(-1, 3)
    senders = table[:, 0].long()
    receivers = table[:, 1].long()
    weights = table[:, 2]

    def mix(values: torch.Tensor) -> torch.Tensor:
        sent = values[senders] * weights
        return values.index_add(0, receivers, sent).index_add_(0, senders, sent, alpha=-1)

    return mix


def mixing_matrix(edges: Iterable[Edge], size: int) -> torch.Tensor:
    """Return the float64 weights by (receiver, sender). Each column sums to 1."""
    matrix = torch.eye(size, dtype=torch.float64)
    for sender, receiver, weight in edges:
        matrix[receiver, sender] += weight
        matrix[sender, sender] -= weight
    return matrix


def mixing_rate(edges: Callable[[int], list[Edge]], size: int, period: int) -> float:
    """Return the second eigenvalue of the mixing matrix per exchange: 1 minus the spectral gap.

    `edges(turn)` repeats after `period`. With 0 it is random, and the root mean square is returned.
    """
    if not period:
        samples = (mixing_matrix(edges(turn), size) for turn in range(RANDOM_SAMPLES))
        squares = torch.stack([matrix.T @ matrix for matrix in samples]).mean(0)
        return float(torch.linalg.eigvalsh(squares)[-2]) ** 0.5 if size > 1 else 0.0
    product = torch.eye(size, dtype=torch.float64)
    for turn in range(period):
        product = mixing_matrix(edges(turn), size) @ product
    values = torch.linalg.eigvals(product).abs().sort(descending=True).values
    second = float(values[1]) if size > 1 else 0.0
    return 0.0 if second < 1e-12 else second ** (1 / period)
