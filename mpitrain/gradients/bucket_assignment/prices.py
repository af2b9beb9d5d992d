"""Prices: what a bucket of so many bytes costs here, with all that the engine does for it.

Measured in the lane of the buckets, by the same calls, so that submitting, waking and waiting are
inside: what a table of the machine's links cannot know. As many travel at once as the lane lets,
for so they do where buckets queue up. It decides nothing: see `fusion`, `trials`.
"""

import time
from bisect import bisect
from math import inf
from statistics import median

import torch

from mpitrain.gradients.arena import Part
from mpitrain.gradients.schedule import WINDOW

SIZES = tuple(1 << power for power in (12, 14, 16, 18, 20, 22, 24, 26))  # bytes
SHORT = 4 << 20  # bytes: of longer ones one travels at a time, which spares memory and costs more
SHARE = 1 / 16   # of the gradients, that the longest may have
TIMES = 3
ENOUGH = 0.1  # seconds: longer messages than one that takes so long cost as much a byte


class Curve:
    """Seconds by bytes, in straight lines through the points of `known`, {nbytes: seconds}.

    Beyond the last point the last line goes on: so long a message costs by the byte.
    """

    def __init__(self, known):
        self.sizes = sorted(known)
        self.seconds = [known[size] for size in self.sizes]

    def __call__(self, nbytes):
        if len(self.sizes) < 2:
            return self.seconds[0]
        place = min(max(bisect(self.sizes, nbytes), 1), len(self.sizes) - 1)
        low, high = self.sizes[place - 1:place + 1]
        share = (nbytes - low) / (high - low)
        return max(0.0, self.seconds[place - 1] + share * (
            self.seconds[place] - self.seconds[place - 1]))


def longest(nbytes, nodes):
    """Return the bytes up to which prices for so many bytes of gradients are measured. Pure.

    Between nodes a long message may cost less than half as much a byte as one of 4 MiB.
    """
    return min(nbytes, SHORT if nodes == 1 else max(4 * SHORT, SHARE * nbytes))


def measured(start, agree, most, sizes=SIZES, times=TIMES, device=None):
    """Return the Curve of start(part) -> Work, up to `most` bytes on `device`. Collective.

    agree(tensor): the largest of all ranks, in place; the slowest rank's time is the bucket's.
    Cost: 7 buckets of each size, 4 of the long ones; 2 seconds at 1 Gbit/s, some 4 where a bucket
    of 1 MiB takes ENOUGH, a tenth of one within a node. Memory: the longest, or WINDOW short ones.
    """
    known = {}
    for size in (size for size in sizes if size == sizes[0] or size <= most):
        scratch = torch.zeros(WINDOW if size <= SHORT else 1, size // 4, device=device)
        parts = [Part(number, None, row, f"price of {size} bytes")
                 for number, row in enumerate(scratch)]
        taken = torch.zeros(times, dtype=torch.float64, device="cpu")
        start(parts[0]).wait(block=True)  # a plan is made
        for place in range(times):
            begun = time.perf_counter()
            for work in [start(part) for part in parts]:
                work.wait(block=True)
            taken[place] = (time.perf_counter() - begun) / len(parts)
        agree(taken)
        known[size] = median(taken.tolist())
        if known[size] > ENOUGH:
            break
    return Curve(rising(known))


def rising(known):
    """Return `known`, {nbytes: seconds}, where none costs more than a longer one. Pure."""
    found, least = {}, inf
    for size in sorted(known, reverse=True):
        least = min(least, known[size])
        found[size] = least
    return found
