"""Staging: how a collective on device memory is cut into segments that pass through host memory.

A description only: which elements are copied where, and what is exchanged between the copies. Who
copies is a `device`; who puts it in order is `crossing`.

    device in    I0 I1 I2 I3
    transfer        T0 T1 T2 T3          one after the other, each as a collective of its own
    device out         O0 O1 O2 O3

Each segment has contiguous host memory of its own. Where each rank has a chunk of its own
(reduce-scatter, all-gather, all-to-all), a segment holds a part of every chunk:

    device    a a a a b b b b c c c c          host    a a b b c c | a a b b c c

Only what is needed crosses: of a reduce-scatter this rank's chunk comes back, of an all-gather only
this rank's chunk leaves, of a broadcast the root sends and the others receive.
"""

from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

from mpitrain.collectives.step import chunk_bounds

SEGMENT = 4 << 20  # bytes: not measured on a device; long against a copy's start of some 10 us
CHUNKED = ("reduce_scatter", "all_gather", "all_to_all")


class Copy(NamedTuple):
    """`count` elements, at `device` in device memory and at `host` in the segment's host memory."""

    device: int
    host: int
    count: int


class Segment(NamedTuple):
    """One part of the whole; all numbers are of elements.

    count: its length in host memory; bounds: of the ranks' chunks in it, None where chunks have no
    owners; inward, outward: the Copies to host memory and back.
    """

    count: int
    bounds: tuple | None
    inward: tuple
    outward: tuple


def segments(collective, count, itemsize, rank, size, root=0, bounds=None, nbytes=SEGMENT):
    """Return the Segments of `collective` on `count` elements, for `rank`; the same cut on all.

    bounds: of the ranks' chunks where they are not chunk_bounds(count, size). nbytes: of a segment,
    about. There is one segment at least, for an empty collective, too, is a call that all make.
    """
    number = max(1, -(-count * itemsize // nbytes))
    if collective in CHUNKED:
        return _chunked(collective, count, size, bounds and tuple(bounds), number, rank)
    leaves = collective != "broadcast" or rank == root
    returns = collective == "all_reduce" or (rank == root) == (collective == "reduce")
    return tuple(Segment(hi - lo, None, _one(lo, 0, hi - lo, leaves), _one(lo, 0, hi - lo, returns))
                 for lo, hi in pairwise(chunk_bounds(count, number)))


@lru_cache(maxsize=256)  # an all-to-all asks in every call, and this loops over the ranks
def _chunked(collective, count, size, bounds, number, rank):
    """Cut every rank's chunk in `number` parts; part s of all chunks is segment s."""
    bounds = bounds or chunk_bounds(count, size)
    parts = [chunk_bounds(hi - lo, number) for lo, hi in pairwise(bounds)]
    found = []
    for s in range(number):
        own = tuple(accumulate((part[s + 1] - part[s] for part in parts), initial=0))
        copies = [_one(bounds[r] + part[s], own[r], part[s + 1] - part[s])
                  for r, part in enumerate(parts)]
        mine = copies[rank]
        every = _joined(copy for piece in copies for copy in piece)
        others = _joined(copy for r, piece in enumerate(copies) if r != rank for copy in piece)
        inward, outward = {"reduce_scatter": (every, mine), "all_gather": (mine, others),
                           "all_to_all": (every, every)}[collective]
        found.append(Segment(own[-1], own, inward, outward))
    return tuple(found)


def _one(device, host, count, wanted=True):
    """Return one Copy, as a tuple; () if there is nothing to copy."""
    return (Copy(device, host, count),) if wanted and count else ()


def _joined(copies):
    """Join Copies that follow each other in both memories: each costs a call of the driver."""
    found = []
    for copy in copies:
        last = found[-1] if found else None
        if last and (last.device + last.count, last.host + last.count) == (copy.device, copy.host):
            found[-1] = last._replace(count=last.count + copy.count)
        else:
            found.append(copy)
    return tuple(found)
