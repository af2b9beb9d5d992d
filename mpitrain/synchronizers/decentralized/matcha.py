"""MATCHA: each gossip exchange uses a random subset of the matchings of a base graph.

A matching is a set of links without a common rank, so it takes the time of one message. Matching j,
with the Laplacian L_j, is active with probability p_j, and the mixing matrix of an exchange is
W = I - weight * (sum of the active L_j).

Source: Wang et al., MATCHA: speeding up decentralized SGD via matching decomposition sampling
(2019). The authors solve for p and the weight with a semidefinite solver. Both problems are convex
and small, so subgradient ascent and a line search do here.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

import numpy

from mpitrain.synchronizers.decentralized import topology
from mpitrain.synchronizers.decentralized.topology import Edge, Link

MAX_OPTIMIZED = 256  # ranks: each iteration below costs their cube
ASCENT_STEPS, SEARCH_STEPS = 200, 40


class Schedule(NamedTuple):
    """The matchings of a base graph, how often each is active, and the weight of every link."""

    peers: numpy.ndarray  # (matchings, ranks); a rank without a link is its own peer
    probabilities: numpy.ndarray  # (matchings,)
    weight: float
    seed: int

    def edges(self, turn: int) -> list[Edge]:
        """Return the edges of exchange number `turn`."""
        rows = self.peers[self._active(turn)].tolist()
        return [Edge(a, b, self.weight) for row in rows for a, b in enumerate(row) if a != b]

    def links(self, rank: int, turn: int | None = None) -> list[Link]:
        """Return the messages of `rank` in exchange number `turn`; with None, all possible ones."""
        peers = self.peers[slice(None) if turn is None else self._active(turn), rank].tolist()
        return [Link(peer, peer, *[self.weight * (peer != rank)] * 2) for peer in peers]

    def _active(self, turn: int) -> numpy.ndarray:
        draws = topology.generator(turn, self.seed).random_sample(len(self.peers))
        return draws < self.probabilities


@lru_cache(maxsize=8)
def make_schedule(base: tuple[Edge, ...], size: int, budget: float, seed: int) -> Schedule:
    """Return the schedule that activates the fraction `budget` of the matchings, on average."""
    peers = decompose(base, size)
    if not 1 < size <= MAX_OPTIMIZED:
        return Schedule(peers, numpy.full(len(peers), float(budget)), 1 / (len(peers) + 1), seed)
    probabilities = best_probabilities(peers, budget)
    return Schedule(peers, probabilities, best_weight(peers, probabilities), seed)


def decompose(base: Iterable[Edge], size: int) -> numpy.ndarray:
    """Divide the links of `base`, taken as two-way, into matchings by greedy edge coloring."""
    links = {(min(a, b), max(a, b)) for a, b, _ in base}
    rows: list[list[int]] = []
    for a, b in sorted(links, key=lambda link: (link[1] - link[0], link)):
        row = next((row for row in rows if row[a] == a and row[b] == b), None)
        if row is None:
            rows.append(row := list(range(size)))
        row[a], row[b] = b, a
    return numpy.array(rows, dtype=numpy.int64).reshape(-1, size)


def best_probabilities(peers: numpy.ndarray, budget: float) -> numpy.ndarray:
    """Maximize the connectivity of the expected graph, its Laplacian's second eigenvalue."""
    best = probabilities = numpy.full(len(peers), float(budget))
    highest = 0.0
    for step in range(ASCENT_STEPS):
        values, vectors = numpy.linalg.eigh(_laplacian(peers, probabilities))
        if values[1] > highest * (1 + 1e-9):
            best, highest = probabilities, values[1]
        # The first two span the second eigenvector also when the expected graph is disconnected.
        lowest = vectors[:, :2]
        slope = numpy.square(lowest[peers] - lowest).sum((1, 2))
        moved = probabilities + slope / numpy.linalg.norm(slope) * budget / (step + 2) ** 0.75
        probabilities = _project(moved, budget)
    return best


def best_weight(peers: numpy.ndarray, probabilities: numpy.ndarray) -> float:
    """Minimize the second eigenvalue of E[W'W], the factor of the squared drift per exchange."""
    mean = _laplacian(peers, probabilities)
    square = mean @ mean + 2 * _laplacian(peers, probabilities * (1 - probabilities))

    def factor(weight: float) -> float:
        change = weight**2 * square - 2 * weight * mean - 1 / len(mean)
        return 1 + float(numpy.linalg.eigvalsh(change)[-1])

    low, high = 0.0, 1.0
    for _ in range(SEARCH_STEPS):
        third = (high - low) / 3
        if factor(low + third) < factor(high - third):
            high -= third
        else:
            low += third
    return round(low, 6)


def _laplacian(peers: numpy.ndarray, weights: numpy.ndarray) -> numpy.ndarray:
    ranks = numpy.arange(peers.shape[1])
    matrix = numpy.eye(len(ranks)) * weights.sum()
    numpy.subtract.at(matrix, (ranks, peers), weights[:, None])
    return matrix


def _project(values: numpy.ndarray, mean: float) -> numpy.ndarray:
    """Return the nearest probabilities with this `mean`: `values`, shifted and clipped."""
    shifts = numpy.sort(numpy.concatenate([-values, 1 - values]))  # the mean is linear in between
    means = (values + shifts[:, None]).clip(0, 1).mean(1)
    return (values + numpy.interp(mean, means, shifts)).clip(0, 1)
