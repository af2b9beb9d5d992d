"""How many bytes a run moved, and how fast, from its trace. Pure.

A rate is the bytes of the buffers over the seconds in which at least one of them was under way, the
wait for ranks that came later included: not what crossed a link, which depends on the algorithm.
"""

import re
from typing import NamedTuple

from mpitrain.cli.reports.steps import length, union
from mpitrain.executors.runners.dtypes import DTYPES

CALL = re.compile(r"(?P<collective>\w+) (?:(?P<op>\w+) )?(?P<dtype>\w+) x (?P<count>\d+)")


class Traffic(NamedTuple):
    """What one rank moved by one way: all operations of one lane, collective and algorithm."""

    lane: str
    collective: str
    link: str
    algorithm: str
    operations: int
    nbytes: int
    seconds: float


def traffic(rank, hosts):
    """Return the Traffic of a Rank, most bytes first. hosts: how many the run had."""
    ways = {}
    for span in rank.spans:
        call = CALL.fullmatch(span.about.get("call", ""))
        if call is None:
            continue
        algorithm = span.about["algorithm"]
        way = (span.about["lane"], call["collective"], link(algorithm, hosts), algorithm)
        nbytes = int(call["count"]) * DTYPES[call["dtype"]].itemsize
        ways.setdefault(way, []).append((nbytes, span.begin, span.end))
    found = [Traffic(*way, len(moved), sum(nbytes for nbytes, _, _ in moved),
                     length(union([(begin, end) for _, begin, end in moved])))
             for way, moved in ways.items()]
    return sorted(found, key=lambda one: -one.nbytes)


def link(algorithm, hosts):
    """Name what an operation went through."""
    if "slots" in algorithm:
        return "shared memory"
    if "stages" in algorithm or algorithm.startswith("hierarchical"):
        return f"shared memory and {hosts} hosts"
    return "one host" if hosts == 1 else f"{hosts} hosts"
