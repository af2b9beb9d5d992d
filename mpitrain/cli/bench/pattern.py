"""What the ranks put into a collective and what must come out, computed without communicating.

Small whole numbers, so that every sum is exact in every dtype and order: up to 127 ranks for int8,
256 for bfloat16. Every element counts, every rank differs, and neighbours differ.
"""

import numpy

BLOCK = 1 << 20  # elements at a time, so that checking 64 MiB needs little memory


def values(rank, size, lo, hi):
    """Return elements lo to hi - 1 of what `rank` puts in, as int64."""
    return (numpy.arange(lo, hi, dtype=numpy.int64) * 3 + rank * 5) % (7 if size <= 16 else 2)


def fill(x, rank, size, lo=0):
    """Put the values of `rank` from element `lo` on into x, a flat array or tensor."""
    for start in range(0, len(x), BLOCK):
        end = min(start + BLOCK, len(x))
        _store(x[start:end], values(rank, size, lo + start, lo + end))


def wrong(x, expected):
    """Return how many elements of flat x differ from expected(lo, hi), and the first that does."""
    count, first = 0, None
    for start in range(0, len(x), BLOCK):
        end = min(start + BLOCK, len(x))
        differs = _load(x[start:end]) != expected(start, end)
        if differs.any():
            count += int(differs.sum())
            first = start + int(differs.argmax()) if first is None else first
    return count, first


def _store(part, numbers):
    if hasattr(part, "data_ptr"):
        import torch

        part.copy_(torch.from_numpy(numbers))
    else:
        part[...] = numbers


def _load(part):
    return part.double().cpu().numpy() if hasattr(part, "data_ptr") else part.astype(numpy.float64)


def total(size, offset=0):
    """Return expected(lo, hi) of a sum over the ranks whose element 0 is element `offset`."""
    return lambda lo, hi: sum(values(rank, size, offset + lo, offset + hi).astype(numpy.float64)
                              for rank in range(size))


def of_rank(rank, size):
    """Return expected(lo, hi) of a copy of what `rank` put in."""
    return lambda lo, hi: values(rank, size, lo, hi).astype(numpy.float64)


def gathered(bounds):
    """Return expected(lo, hi) of chunks joined, chunk r (bounds[r] to bounds[r + 1]) by rank r."""
    size = len(bounds) - 1
    places = numpy.array(bounds[1:])

    def expected(lo, hi):
        owners = numpy.searchsorted(places, numpy.arange(lo, hi), side="right")
        return _each(owners, size, numpy.arange(lo, hi))
    return expected


def exchanged(rank, size, block):
    """Return expected(lo, hi) of an all-to-all of blocks: block r is that of rank r for `rank`."""
    def expected(lo, hi):
        places = numpy.arange(lo, hi)
        return _each(places // block, size, rank * block + places % block)
    return expected


def _each(owners, size, places):
    return ((places * 3 + owners * 5) % (7 if size <= 16 else 2)).astype(numpy.float64)
