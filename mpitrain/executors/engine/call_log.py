"""Books: which calls a lane has had. All ranks must have had the same."""

from __future__ import annotations

from collections import deque

LAST = 32


class Books:
    """Of one lane. native/again.c has such Books, too, which its shorter way of a call can write.

    place: the operations submitted so far, and the next one's number. digest: of every call that
    all ranks make, compared between them by the control word.
    """

    def __init__(self) -> None:
        self.place = 0
        self.digest = 0
        self._last: deque[tuple[int, str]] = deque(maxlen=LAST)

    def add(self, call: str) -> int:
        """Note an operation; return its place."""
        place = self.place
        self._last.append((place, call))
        self.place = place + 1
        return place

    def compare(self, digest: int) -> None:
        """Let the digest of a call be compared."""
        self.digest = (self.digest * 1099511628211 + digest + 1) & 0x3FFFFFFFFFFFFFFF  # `mix`

    def last(self) -> dict[int, str]:
        """Return the last calls by their place, for the status page. From any thread."""
        return dict(list(self._last))
