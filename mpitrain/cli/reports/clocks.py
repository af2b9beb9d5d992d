"""From every rank's clock to rank 0's: a straight line through two measured offsets. Pure.

Clocks of different hosts count from different moments and run at slightly different speed. Their
offset is measured when the trace begins and when it ends (`watchdog.clocks`), each with a bound of
its error; between them the line is wrong by no more than the worse bound, as long as the drift is
steady. A run that died has no second offset: then the drift is unknown, and the bound grows.
"""

import math
from typing import NamedTuple

from mpitrain.executors.watchdog.clocks import Offset

STRAY = 2e-4  # seconds a second: what two quartz clocks may differ by, each 100 ppm off


class Line(NamedTuple):
    """Turns the clock of one rank into rank 0's."""

    first: Offset
    last: Offset      # the same as `first` if the run died

    @property
    def drift(self):
        """Seconds a second by which rank 0's clock runs faster; 0 where it is not known."""
        passed = self.last.at - self.first.at
        return (self.last.seconds - self.first.seconds) / passed if passed > 0 else 0.0

    @property
    def known(self):
        """Whether the drift was measured."""
        return self.last.at > self.first.at

    def moment(self, seconds):
        """Return rank 0's time when this rank's clock showed `seconds`."""
        return seconds + self.first.seconds + self.drift * (seconds - self.first.at)

    def error(self, seconds):
        """Return by how much `moment(seconds)` may be wrong, either way."""
        outside = max(self.first.at - seconds, seconds - self.last.at, 0.0)
        return max(self.first.error, self.last.error) + STRAY * outside


def line(facts):
    """Return the Line of a rank from the facts in its trace, None if it measured nothing."""
    first, last = facts.get("clock at the start"), facts.get("clock at the end")
    if first is None:
        return None
    first = Offset(**first)
    return Line(first, first if last is None else Offset(**last))


def by_wall_clock(facts, reference):
    """Return the Line of a rank that ran without MPI. `reference` has the facts of rank 0."""
    mine, theirs = (each["run"]["time"] - 1e-6 * each["run"]["at"] for each in (facts, reference))
    same = facts["run"]["host"] == reference["run"]["host"]
    offset = Offset(0.0, 0.0 if same else mine - theirs, math.inf)
    return Line(offset, offset)


def describe(rank, found):
    """Say in one line how the clock of `rank` stands to rank 0's."""
    if found is None:
        return f"rank {rank}: no clock offset was measured; its times are not aligned"
    if found.first.error == math.inf:
        return f"rank {rank}: no clock offset was measured; aligned by the hosts' wall clocks"
    text = f"rank {rank}: clock offset {1e3 * found.first.seconds:+.3f} ms from rank 0"
    if not found.known:
        return (f"{text}, error {1e6 * found.first.error:.0f} us and {1e6 * STRAY:.0f} more each "
                "second: the run did not end cleanly, or the file was full")
    worst = max(found.first.error, found.last.error)
    return f"{text}, drift {1e6 * found.drift:+.1f} ppm, error at most {1e6 * worst:.0f} us"
