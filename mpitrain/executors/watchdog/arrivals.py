"""Who comes last: the slowest rank, told from the order of arrival and not from durations.

Time spent inside a collective is longest on the fast ranks: they wait for the slow one, which waits
for nobody. So of each step the rank that waited least is the one that came last, and the gap
between its wait and the others' is by how much. A rank is named only if it comes last nearly always
and by a gap that matters; on a noisy machine somebody always comes last.
"""

import statistics
from typing import NamedTuple

OFTEN = 0.8      # of the steps, to be named
GAP = 3e-3       # seconds, the median gap, to be named
SHARE = 0.05     # of the median step, likewise
FEWEST = 10      # steps: below it nobody is named


class Slowest(NamedTuple):
    """The rank that comes last."""

    rank: int
    share: float   # of the steps in which it came last
    gap: float     # seconds by which, in the median


def slowest(waits, step_seconds):
    """Return the Slowest, or None if no rank stands out. Local.

    waits: for each rank the seconds it waited in each step, equally many steps; step_seconds: the
    median duration of a step.
    """
    steps = min((len(row) for row in waits), default=0)
    if len(waits) < 2 or steps < FEWEST:
        return None
    last = [min(range(len(waits)), key=lambda rank, step=step: waits[rank][step])
            for step in range(steps)]
    rank = max(range(len(waits)), key=last.count)
    gaps = [statistics.median(row[step] for r, row in enumerate(waits) if r != rank)
            - waits[rank][step] for step in range(steps)]
    found = Slowest(rank, last.count(rank) / steps, statistics.median(gaps))
    named = found.share >= OFTEN and found.gap >= max(GAP, SHARE * step_seconds)
    return found if named else None


def describe(found):
    """Say it in one line."""
    return (f"slowest by order of arrival: rank {found.rank}, last in {100 * found.share:.0f} % of "
            f"the steps, by {1e3 * found.gap:.1f} ms")
