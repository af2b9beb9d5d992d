"""Selects the algorithm of a collective for the ranks of one Communicator."""

from dataclasses import dataclass

from mpitrain.collectives.choose import choose
from mpitrain.collectives.measured import Measured


@dataclass
class AlgorithmSelector:
    """Uses the measurements of `mpitrain tune` if there are any, and otherwise the cost model."""

    nodes: tuple[int, ...]  # the node of each rank
    reproducible: bool
    measured: Measured | None

    def __post_init__(self) -> None:
        self._node_count = len(set(self.nodes))

    def __call__(self, collective: str, nbytes: int, slots: bool) -> str:
        """Return an algorithm's name; "node" is shared memory, available if `slots` is true."""
        size, fixed, measured = len(self.nodes), self.reproducible, self.measured
        best = measured and measured.find(collective, size, self._node_count, nbytes)
        # Shared memory beats messages at every size unless measured otherwise. It also sums in a
        # fixed order, which a measured winner such as "direct" may not.
        if slots and self._node_count == 1 and (fixed or best is None):
            return "node"
        return choose(
            collective,
            size,
            nbytes,
            nodes=self.nodes,
            reproducible=fixed,
            measured=measured,
            slots=slots,
        )
