"""The clock of all timeouts, which stands still while this process is suspended.

A process cannot see SIGSTOP or a frozen cgroup, only the gap that they leave between two readings.
So a wait must read this clock at least every MAX_GAP seconds, or it lasts longer than was asked.
Readings are not comparable with `time.monotonic()`, nor between processes.
"""

import math
from time import monotonic

MAX_GAP = 2.0  # seconds; a longer gap counts as this much
# The last reading and the seconds left out. Replaced as one: signal handlers cannot take a lock.
_state = math.inf, 0.0


def now() -> float:
    """Return the time in seconds from an arbitrary start, without suspensions. Any thread."""
    global _state
    last, skipped = _state
    real = monotonic()
    if real - last > MAX_GAP:
        skipped += real - last - MAX_GAP
    _state = real, skipped
    return real - skipped
