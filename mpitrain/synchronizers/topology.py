"""Graphs: who sends to whom in gossip, and what weight it has. Pure.

An Edge says that a rank adds `weight` times what `sender` has; the sender keeps what is left of 1.
So the sum over all ranks stays as it is, in every graph. Where each rank also gets as much as it
gives, a plain average of all is what they tend to; else `push-sum` (see `mixing`) corrects it.

    ring         1/3 to both neighbours
    grid         to up to 4 neighbours, by the larger number of neighbours (Metropolis and Hastings)
    exponential  to the ranks 1, 2, 4, ... further on, equal weights
    one_peer     half to ONE rank, 1, 2, 4, ... further on in turn: exact after log2 n exchanges
                 where n is a power of two
    pairs        half to one rank drawn by a seed, which sends as much

Source: Lian et al., D-PSGD (NeurIPS 2017); Ying et al., Exponential graph is provably efficient
(NeurIPS 2021), for the third and fourth; Boyd et al., Randomized gossip algorithms (2006).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import isqrt
from random import Random
from typing import NamedTuple

import torch

TURNS = 512  # by which a graph without a period is judged


class Edge(NamedTuple):
    """What one rank gets of another."""

    sender: int
    receiver: int
    weight: float


class Turn(NamedTuple):
    """One message from each rank at most, and to each: by rank. Itself means nobody."""

    to: tuple[int, ...]
    source: tuple[int, ...]
    weight: tuple[float, ...]  # of what arrives


def ring(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Return the edges to both neighbours."""
    return _shifted(size, sorted({1 % size, -1 % size} - {0}))


def exponential(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Return the edges to the ranks at powers of two."""
    return _shifted(size, [2**power for power in range((size - 1).bit_length())])


def one_peer(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Return the edges of that turn to one rank at a power of two."""
    return _shifted(size, [2 ** (turn % max(1, (size - 1).bit_length()))] if size > 1 else [])


def grid(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Return the edges of a grid as near to a square as can be; its last row may be shorter."""
    columns = -(-size // max(1, isqrt(size)))
    links = [(rank, rank + 1) for rank in range(size - 1) if (rank + 1) % columns]
    links += [(rank, rank + columns) for rank in range(size - columns)]
    return metropolis([*links, *((b, a) for a, b in links)])


def pairs(size: int, turn: int, seed: int = 0) -> list[Edge]:
    """Return the edges of pairs drawn anew in each turn; of an odd number one rests."""
    order = list(range(size))
    Random(f"{seed} {turn}").shuffle(order)
    return [
        Edge(a, b, 0.5)
        for one, other in zip(order[::2], order[1::2], strict=False)
        for a, b in ((one, other), (other, one))
    ]


TABLE: Mapping[str, Callable[[int, int, int], list[Edge]]] = {
    "one_peer": one_peer,
    "exponential": exponential,
    "ring": ring,
    "grid": grid,
    "pairs": pairs,
}


def given(links: Sequence[tuple[int, int]]) -> list[Edge]:
    """Return the edges of (sender, receiver) pairs: each sender divides equally.

    Where every link is there in both directions all ranks give as much as they get.
    """
    if {(b, a) for a, b in links} == set(links):
        return metropolis(links)
    out = Counter(sender for sender, _ in links)
    return [Edge(sender, receiver, 1 / (out[sender] + 1)) for sender, receiver in links]


def metropolis(links: Iterable[tuple[int, int]]) -> list[Edge]:
    """Return the edges of links that are there in both directions, with symmetric weights."""
    links = list(links)
    degree = Counter(sender for sender, _ in links)
    return [Edge(a, b, 1 / (max(degree[a], degree[b]) + 1)) for a, b in links]


def _shifted(size: int, offsets: Sequence[int]) -> list[Edge]:
    return [
        Edge(rank, (rank + offset) % size, 1 / (len(offsets) + 1))
        for offset in offsets
        for rank in range(size)
    ]


def matchings(edges: Iterable[Edge], size: int) -> list[Turn]:
    """Divide `edges` into turns, in each of which a rank sends and receives one message at most."""
    sending: list[dict[int, Edge]] = []
    receiving: list[dict[int, Edge]] = []
    for edge in sorted(edges, key=lambda edge: ((edge.receiver - edge.sender) % size, edge)):
        place = next(
            (
                place
                for place, (out, into) in enumerate(zip(sending, receiving, strict=True))
                if edge.sender not in out and edge.receiver not in into
            ),
            len(sending),
        )
        if place == len(sending):
            sending.append({})
            receiving.append({})
        sending[place][edge.sender] = receiving[place][edge.receiver] = edge
    return [
        Turn(
            tuple(out[rank].receiver if rank in out else rank for rank in range(size)),
            tuple(into[rank].sender if rank in into else rank for rank in range(size)),
            tuple(into[rank].weight if rank in into else 0.0 for rank in range(size)),
        )
        for out, into in zip(sending, receiving, strict=True)
    ]


def balances(edges: Iterable[Edge], size: int) -> list[float]:
    """Return by how much more each rank gets than it gives, as weights; zeros: no push-sum."""
    found = [0.0] * size
    for sender, receiver, weight in edges:
        found[receiver] += weight
        found[sender] -= weight
    return [balance if abs(balance) > 1e-12 else 0.0 for balance in found]


def matrix(edges: Iterable[Edge], size: int) -> torch.Tensor:
    """Return the weights, (receiver, sender), in float64: each column has the sum 1."""
    made = torch.eye(size, dtype=torch.float64)
    for sender, receiver, weight in edges:
        made[receiver, sender] += weight
        made[sender, sender] -= weight
    return made


def shrinking(edges: Callable[[int], list[Edge]], size: int, period: int) -> float:
    """Return by what the distance of the ranks shrinks in an exchange, on the long run.

    That is the second eigenvalue of the mixing matrix; 1 minus it is the spectral gap. edges: of
    turn 0, 1, ..., which repeat after `period`; 0: they are drawn, and the mean square is told.

    >>> round(shrinking(lambda turn: ring(4, turn), 4, 1), 6)
    0.333333
    """
    if not period:
        drawn = (matrix(edges(turn), size) for turn in range(TURNS))
        squares = torch.stack([one.T @ one for one in drawn]).mean(0)
        return float(torch.linalg.eigvalsh(squares)[-2]) ** 0.5 if size > 1 else 0.0
    product = torch.eye(size, dtype=torch.float64)
    for turn in range(period):
        product = matrix(edges(turn), size) @ product
    values = torch.linalg.eigvals(product).abs().sort(descending=True).values
    second = float(values[1]) if size > 1 else 0.0
    return 0.0 if second < 1e-12 else second ** (1 / period)
