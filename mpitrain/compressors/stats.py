"""Counts the bytes that an optimizer sends, and what dense gradients would have needed."""

from mpitrain.utils.traffic import Traffic

__all__ = ["Meter", "Traffic"]


class Meter:
    """Accumulates the counts for `Traffic` on one of `size` ranks."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.sent = self.dense = self.seconds = self.within_node = 0.0
        self.skipped = 0
        self._share = (size - 1) / size  # a rank does not send its own chunk

    def send(self, nbytes: int, times: int) -> None:
        """Count a collective. `times` is 2 for an all-reduce and 1 for either half of it."""
        self.sent += times * self._share * nbytes

    def message(self, nbytes: float, within_node: bool = False) -> None:
        """Count bytes that this rank sends."""
        self.sent += nbytes
        self.within_node += nbytes * within_node

    def step(self, nbytes: int) -> None:
        """Count the dense all-reduce that a step with `nbytes` of gradients would need."""
        self.dense += 2 * self._share * nbytes
