"""Chooser: which algorithm is used for so many bytes among the ranks of one Communicator."""

from __future__ import annotations

from mpitrain.collectives.choose import choose
from mpitrain.collectives.measured import Measured


class Chooser:
    """Chooses by what was measured, else by prices; see `collectives.choose`.

    nodes: the node of every rank. measured: what `mpitrain tune` found here, or None.
    """

    def __init__(
        self, nodes: tuple[int, ...], reproducible: bool, measured: Measured | None
    ) -> None:
        self._nodes = nodes
        self._count = len(set(nodes))
        self._reproducible = reproducible
        self._measured = measured

    def __call__(self, collective: str, nbytes: int, slots: bool) -> str:
        """Return the name of an algorithm; "node" is the shared slots, if there are some.

        Unless measured otherwise, they beat messages at every length. They can sum in fixed order,
        which the row named direct cannot: so a measured row says nothing of reproducible sums.
        """
        size = len(self._nodes)
        known = self._measured and self._measured.find(collective, size, self._count, nbytes)
        if slots and self._count == 1 and (self._reproducible or known is None):
            return "node"
        return choose(
            collective,
            size,
            nbytes,
            nodes=self._nodes,
            reproducible=self._reproducible,
            measured=self._measured,
            slots=slots,
        )
