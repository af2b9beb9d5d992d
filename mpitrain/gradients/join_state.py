"""Attendance: which ranks still train, within `join`; see `optim.joining`. Without it all do.

It travels with the flags of every pass, so that nobody has to ask.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class Attendance:
    """Of `size` ranks, as this `rank` sees it."""

    def __init__(self, rank: int, size: int) -> None:
        self.joining = False
        self.active = True  # whether this rank trains itself
        self.present = [True] * size  # which ranks did in the last pass
        self.divide = "world"  # by whom a sum is divided: "world", or "active" ranks
        self._rank = rank
        self._tell: Callable[..., Any] = lambda action, payload=None: None

    def listen(self, tell: Callable[..., Any]) -> None:
        """Let tell(action, payload) say to those that follow what comes next."""
        self._tell = tell

    def announce(self, action: str, payload: Any = None) -> Any:
        """Say what all ranks that train do next. Collective within join, else nothing."""
        return self._tell(action, payload)

    def begin(self, divide: str) -> None:
        """Ranks may end at their own times from here on."""
        self.joining, self.divide = True, divide
        self.present = [True] * len(self.present)

    def leave(self) -> None:
        """This rank is done, and follows the others."""
        self.active = False

    def end(self) -> None:
        """All ranks are done."""
        self.joining, self.active, self.divide = False, True, "world"
        self.present = [True] * len(self.present)

    @property
    def mark(self) -> int | None:
        """This rank's number while it trains."""
        return self._rank if self.active else None

    def factor(self) -> float:
        """Return by what a mean over all ranks is to be multiplied."""
        if self.divide == "world" or all(self.present):
            return 1.0
        return len(self.present) / max(1, sum(self.present))
