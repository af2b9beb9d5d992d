"""What a simulated step pays for a collective: by a Machine, its ranks, a chosen algorithm."""

import os
from bisect import bisect

from mpitrain import config
from mpitrain.cli.perfmodel import options
from mpitrain.collectives import TABLE
from mpitrain.collectives.choose import choose
from mpitrain.collectives.machine import DEFAULT, Link, Machine

# Fitted to published iteration times of all-reduce in one bucket, 8 to 32 GPUs on nodes of four:
# bytes a second of 1.147e9 and 5.0e9 as a ring counts them, start-ups of 15 and 2.4 us a message.
# What adding up costs is inside. Source: HKBU-HPML/ddl-benchmarks, results of 2020-05-29.
MACHINES = {
    "10gbe": Machine(Link(15e-6, 2.2e-10), Link(15e-6, 1 / 1.147e9), gamma=0.0),
    "ib100": Machine(Link(2.4e-6, 2.0e-10), Link(2.4e-6, 2.0e-10), gamma=0.0),
    "default": DEFAULT,
}
SIZES = [1 << power for power in range(8, 33)]  # bytes at which a price is worked out


def machine(name):
    """Return the Machine of that name, or of the table of `mpitrain tune` in that file."""
    if name in MACHINES:
        return MACHINES[name]
    if "." not in name and "/" not in name and not os.path.isfile(name):
        config.check_choice("--machine", name, MACHINES)
    return options.machine(name)


def prices(machine, size, nodes=None, algorithm="auto"):
    """Return price(collective, nbytes) -> seconds for `size` ranks of a Machine.

    algorithm: a row of the tables, or auto: the cheapest for each size. Between SIZES it is a
    straight line, exact where the cost is one.
    """
    points = {}  # of those that were asked for: among thousands of ranks a price takes a while

    def cost(collective, nbytes):
        if (collective, nbytes) not in points:
            name = (
                choose(collective, size, nbytes, nodes, machine)
                if algorithm == "auto"
                else algorithm
            )
            points[collective, nbytes] = TABLE[collective][name].cost(size, nbytes, machine, nodes)
        return points[collective, nbytes]

    def price(collective, nbytes):
        place = min(max(bisect(SIZES, nbytes), 1), len(SIZES) - 1)
        low, high = SIZES[place - 1], SIZES[place]
        share = (nbytes - low) / (high - low)
        first = cost(collective, low)
        return first + share * (cost(collective, high) - first)

    return price


def on_nodes(size, each):
    """Return the node of every rank, `each` to a node; None if all fit on one."""
    return None if size <= each else tuple(rank // each for rank in range(size))
