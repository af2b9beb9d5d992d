"""Measure the algorithms themselves: which is fastest for how many bytes on these ranks.

All algorithms of one collective and size take turns in one run (see `bench.measure`), the MPI
library's own call among them. On one node `direct` is the exchange through the slots.
"""

from math import inf, sqrt

from mpitrain.cli.bench import contenders, measure
from mpitrain.cli.common.statistics import interval, median, ratios
from mpitrain.collectives import TABLE
from mpitrain.collectives.choose import choose
from mpitrain.errors import UsageError
from mpitrain.executors.runners import node


def best(comm, collective, sizes, pairs, machine, tell):
    """Return the rows [ranks, nodes, bytes_upto, name] of one collective. Collective.

    sizes: rising. machine: as measured before. tell(text): says what was found, on rank 0.
    """
    winners = []
    for nbytes in sizes:
        task = contenders.Task(comm, collective, nbytes, "float32")
        entered = []
        for name in (*TABLE[collective], "library"):
            try:
                entered.append(contenders.ours(task, name))
            except UsageError:  # this algorithm refuses these ranks
                continue
        samples = measure.interleaved(comm, entered, pairs)
        winner = decide(samples, usual(comm, collective, task.nbytes, machine))
        winners.append((task.nbytes, winner))
        tell(f"{collective} {task.nbytes}: {winner} {median(samples[winner]) * 1e6:.1f} us; "
             f"library {median(samples['library']) * 1e6:.1f} us")
    return [[comm.size, comm.node_count, upto, name] for upto, name in spans(winners)]


def usual(comm, collective, nbytes, machine):
    """Return what auto would take without measured rows: the slots on one node, or the model's."""
    slots = comm.node_count == 1 and comm.default_lane.slots is not None
    if slots and collective in node.COLLECTIVES:
        return "direct"
    return choose(collective, comm.size, nbytes, comm.nodes, machine)


def decide(samples, before):
    """Return the fastest of {name: seconds}; `before` unless that one is surely faster. Pure.

    Sure: the 95 % interval of the median of the paired ratios lies below 1. So what others do on
    the machine meanwhile changes nothing for the worse.
    """
    fastest = min(samples, key=lambda name: median(samples[name]))
    if before in samples and interval(ratios(samples[fastest], samples[before]))[1] >= 1:
        return before
    return fastest


def spans(winners):
    """Return [(bytes_upto, name)] of [(nbytes, name)], borders in the geometric middle. Pure.

    The last reaches to infinity, which is None.
    """
    found = []
    for (nbytes, name), (longer, other) in zip(winners, [*winners[1:], (inf, None)], strict=True):
        if name != other:
            found.append((None if other is None else int(sqrt(nbytes * longer)), name))
    return found
