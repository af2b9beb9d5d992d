"""The language: what one rank does in a collective, as rounds of Send, Recv and Fold.

A program is a generator, from one rank's view: `program(rank, size)` yields Rounds. A Round is a
tuple of Steps; a Step names a peer and a span of chunks, `lo` to `hi - 1`, of the one buffer that
the collective works on. What the chunks are in bytes is not decided here: see `chunk_bounds`.

The rules of a round, which `prove` checks and every executor keeps:

1. The Steps of a round are posted together, and the round ends when all of them have.
2. A Send reads the buffer as it was when the round began.
3. A Recv overwrites its span. A Fold lands in scratch and is added when the round ends, in the
   order listed.
4. No chunk is sent and overwritten (Recv) in one round, and one that is overwritten is written
   once. (A chunk may be sent and folded into, or folded into twice: the fold comes last.)
5. The k-th Send from a to b meets the k-th Recv or Fold on b from a, in the order listed and
   whatever the numbers of their rounds, and has the same span.
6. An empty span is sent by neither side: both compute it from the same bounds.

Numbers of ranks that are not powers of two are handled inside the programs.
"""

from functools import lru_cache
from typing import NamedTuple


class Send(NamedTuple):
    """Send chunks `lo` to `hi - 1` to `peer`."""

    peer: int
    lo: int
    hi: int


class Recv(NamedTuple):
    """Overwrite chunks `lo` to `hi - 1` with what `peer` sends."""

    peer: int
    lo: int
    hi: int


class Fold(NamedTuple):
    """Combine chunks `lo` to `hi - 1` with what `peer` sends, when the round ends."""

    peer: int
    lo: int
    hi: int


def remap(program, peers, unit=1, base=0):
    """Yield the rounds of `program` with peer i renamed `peers[i]` and chunk c moved and widened.

    Chunk c of the program becomes chunks `base + c * unit` to `base + (c + 1) * unit - 1`. It is
    how a program for a few ranks becomes a part of a program for many: see `hierarchical`.
    """
    for steps in program:
        yield tuple(type(step)(peers[step.peer], base + step.lo * unit, base + step.hi * unit)
                    for step in steps)


@lru_cache(maxsize=8)  # few, as each result grows with the ranks
def chunk_bounds(count, chunks):
    """Return `chunks + 1` offsets that cut `count` elements: the first count % chunks get one more.

    >>> chunk_bounds(10, 4)
    (0, 3, 6, 8, 10)
    """
    share, more = divmod(count, chunks)
    return tuple(c * share + min(c, more) for c in range(chunks + 1))
