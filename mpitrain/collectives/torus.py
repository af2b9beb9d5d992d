"""Two-dimensional torus: rings along the rows, then along the columns, then along the rows again.

As few bytes as `ring` in about 2 (X + Y) rounds where the ring needs 2 X Y. X is the largest
divisor of P that is not above its square root; if P is a prime the torus is one column: a ring.
Rank y X + x is in row y and column x: ranks are sorted by node, so neighbours share a row.
"""

from mpitrain.collectives import ring
from mpitrain.collectives.machine import link_of, shifted
from mpitrain.collectives.step import remap


def sides(size):
    """Return (X, Y) with X * Y = size and X <= Y, as square as possible.

    >>> sides(12)
    (3, 4)
    """
    across = next(x for x in range(int(size ** 0.5), 0, -1) if size % x == 0)
    return across, size // across


def all_reduce(rank, size):
    """Reduce-scatter my row, all-reduce my share in my column, all-gather my row.

    Cost: 2 (X-1) (alpha + beta M/X) + 2 (Y-1) (alpha + beta M/P) + gamma (P-1)/P M.
    Source: Mikami and others, Massively distributed SGD, 2018, section 3.2; Ying and others, Image
    classification at supercomputer scale, 2018, section 2.
    """
    across, down = sides(size)
    y, x = divmod(rank, across)
    row = range(y * across, (y + 1) * across)
    column = range(x, size, across)
    yield from remap(ring.reduce_scatter(x, across), row, unit=down)
    yield from remap(ring.all_reduce(y, down), column, base=x * down)
    yield from remap(ring.all_gather(x, across), row, unit=down)


def _along_rows(across, down):
    return [(y * across + x, y * across + (x + 1) % across)
            for y in range(down) for x in range(across)]


def all_reduce_cost(size, nbytes, machine, nodes=None):
    """Return the seconds of `all_reduce`."""
    across, down = sides(size)
    rows = link_of(machine, nodes, _along_rows, across, down)
    columns = link_of(machine, nodes, shifted, size, across)
    long, short = nbytes / across, nbytes / size
    return (2 * (across - 1) * rows.seconds(long) + 2 * (down - 1) * columns.seconds(short)
            + machine.gamma * ((across - 1) * long + (down - 1) * short))
