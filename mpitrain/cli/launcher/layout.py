"""Chooses the nodes of an attempt from those of a Slurm allocation that are usable. Pure."""

import math
import re
from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from mpitrain.errors import UsageError

MAX_NODES = 1_000_000  # in one host list


class NodeRequest(NamedTuple):
    """What the user has asked for: `ranks` on `nodes`, or in proportion on `min_nodes` or more."""

    ranks: int
    nodes: int
    min_nodes: int


class NodeLayout(NamedTuple):
    """The nodes of an attempt, in the order of their ranks."""

    nodes: tuple[str, ...]
    ranks: int


def choose(
    request: NodeRequest, usable: Sequence[str], previous: Sequence[str] = (), batch_host: str = ""
) -> NodeLayout | None:
    """Return the layout of the next attempt, or None if too few nodes are left.

    `usable` is in Slurm's order. The nodes of the `previous` attempt stay, and keep their ranks if
    the job keeps its size, because their snapshots are local. The batch host is the next choice:
    its loss ends the job in any case.
    """
    count = min(request.nodes, len(usable))
    if count < request.min_nodes:
        return None
    ranks = request.ranks * count // request.nodes
    kept = set(previous).intersection(usable)
    spares = sorted((node for node in usable if node not in kept), key=lambda n: n != batch_host)
    added = spares[: count - len(kept)]
    if count == len(previous) and ranks % count == 0:
        return NodeLayout(tuple(node if node in kept else added.pop(0) for node in previous), ranks)
    chosen = kept.union(added)
    return NodeLayout(tuple(node for node in usable if node in chosen), ranks)


def describe_change(old: NodeLayout, new: NodeLayout, spares: int) -> str:
    """Return one line on how `new` differs from `old`, '' if it does not."""
    before, after = set(old.nodes), set(new.nodes)
    added = [node for node in new.nodes if node not in before]
    removed = [node for node in old.nodes if node not in after]
    if len(after) != len(before):
        reason = "no spare node is left: " if len(after) < len(before) else ""
        return (
            f"{reason}continuing with {new.ranks} ranks instead of {old.ranks}, "
            f"on {abbreviate(new.nodes)}"
        )
    if not added:
        return ""
    verb = "replaces" if len(added) == 1 else "replace"
    return f"{abbreviate(added)} {verb} {abbreviate(removed)}; spare nodes left: {spares}"


def abbreviate(nodes: Sequence[str], limit: int = 8) -> str:
    """Return the names for a message."""
    rest = f" and {len(nodes) - limit} more" if len(nodes) > limit else ""
    return ", ".join(nodes[:limit]) + rest


def expand(hostlist: str) -> list[str]:
    """Return the names in a Slurm host list such as 'rack[1-2]n[07-12,20],x3'."""
    names: list[str] = []
    for entry in re.findall(r"(?:\[[^\]]*\]|[^\s,\[])+", hostlist):
        parts = re.split(r"\[([^\]]*)\]", entry)  # text and ranges in turn
        choices = [_numbers(p, entry) if index % 2 else [p] for index, p in enumerate(parts)]
        if len(names) + math.prod(map(len, choices)) > MAX_NODES:
            raise _invalid(entry)
        names += map("".join, product(*choices))
    return names


def _numbers(ranges: str, entry: str) -> list[str]:
    numbers: list[str] = []
    for item in ranges.split(","):
        match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", item)
        span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
        if not match or not 0 < len(span) <= MAX_NODES - len(numbers):
            raise _invalid(entry)
        numbers += (str(number).zfill(len(match[1])) for number in span)
    return numbers


def _invalid(entry: str) -> UsageError:
    return UsageError(f"{entry!r} is not a range of nodes; write it like node[07-12,20]")
