"""Records the calls on a channel, which must be the same on all ranks."""

from collections import deque

HISTORY = 32


class CallLog:
    """The count, checksum and latest calls of one channel. native/books.c is the C version."""

    def __init__(self) -> None:
        self.place = 0  # the sequence number of the next operation
        self.digest = 0  # ranks compare it in the control all-reduce
        self._last: deque[tuple[int, str]] = deque(maxlen=HISTORY)

    def add(self, call: str) -> int:
        """Record an operation and return its sequence number."""
        place = self.place
        self._last.append((place, call))
        self.place = place + 1
        return place

    def compare(self, digest: int) -> None:
        """Mix a call's digest into the checksum, like `control.mix`."""
        self.digest = (self.digest * 1099511628211 + digest + 1) & 0x3FFFFFFFFFFFFFFF

    def last(self) -> dict[int, str]:
        """Return the latest calls by sequence number, for the status page. Thread-safe."""
        return dict(list(self._last))
