"""Counts the bytes that an optimizer sends, and what dense gradients would have needed."""

from collections.abc import Sequence
from typing import Literal

from mpitrain.utils.traffic import Traffic

__all__ = ["Meter", "Traffic"]

# Where a message goes: to one rank, to all ranks alike, around a ring, or only to other nodes.
Route = int | Literal["all", "ring", "nodes"]


class Meter:
    """Accumulates the counts for `Traffic` on one of `size` ranks, which are on `nodes`."""

    def __init__(self, size: int, nodes: Sequence[int] = (), rank: int = 0) -> None:
        self.size = size
        self.sent = self.dense = self.seconds = self.within_node = self.off_node = 0.0
        self.other = self.other_off_node = 0.0  # beside the rounds; see `comm.metered`
        self.ring_bytes = 0.0  # the part of `off_node` that `send` has counted
        self.skipped = 0
        self._share = (size - 1) / size  # a rank does not send its own chunk
        remote = [node != nodes[rank] for node in nodes] or [False] * size
        self.off_node_shares: dict[Route, float] = {
            "all": sum(remote) / max(1, size - 1),
            "ring": any(remote) / remote.count(False),  # it leaves each node once
            "nodes": 1.0,
        }
        self.off_node_shares.update(enumerate(remote))

    def send(self, nbytes: int, times: int, other: bool = False) -> None:
        """Count a collective. `times` is 2 for an all-reduce and 1 for either half of it."""
        self.message(times * self._share * nbytes, route="ring", other=other)
        if not other:
            self.ring_bytes += times * self._share * nbytes * self.off_node_shares["ring"]

    def message(
        self, nbytes: float, within_node: bool = False, route: Route = "all", other: bool = False
    ) -> None:
        """Count bytes that this rank sends. `other`: beside the rounds, such as for a save."""
        off_node = 0 if within_node else nbytes * self.off_node_shares[route]
        if other:
            self.add_other(nbytes, off_node)
            return
        self.sent += nbytes
        self.within_node += nbytes * within_node
        self.off_node += off_node

    def add_other(self, nbytes: float, off_node: float) -> None:
        """Count bytes beside the rounds, of which `off_node` go to other nodes."""
        self.other += nbytes
        self.other_off_node += off_node

    def step(self, nbytes: int) -> None:
        """Count the dense all-reduce that a step with `nbytes` of gradients would need."""
        self.dense += 2 * self._share * nbytes
