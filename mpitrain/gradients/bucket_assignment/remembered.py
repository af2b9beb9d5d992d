"""Remembered: the layout that the trials have found, as plain values, and taken up again.

A program that continues a run need not try layouts again: its first step has the buckets in which
the run went on. That is so only where everything agrees that the choice was made for: the options,
the ranks and their nodes, and the parameters, in names, bytes and the order in which their
gradients become ready. Otherwise nothing is taken up and the trials run as in a new program, which
is no error. It is not concerned with who keeps the values: see `checkpoint.contents.communication`.
"""

from typing import NamedTuple

import torch

from mpitrain.gradients.arena import nbytes_of
from mpitrain.gradients.schedule import TABLE
from mpitrain.utils.torch_compat import unwrapped_name


class Remembered(NamedTuple):
    """A layout of the arena, and when its buckets leave."""

    schedule: str
    order: tuple      # indices of parameters, as the arena has them
    groups: tuple     # of each bucket, its positions in `order`


def plan(gradients, asked, settled, schedule, comm):
    """Return how gradients travel, as plain values, the same on every rank. Local.

    asked: the options that decide. settled: whether the layout stays. The buckets of an optimizer
    that has made no step are not known yet.
    """
    arena, buckets = gradients.arena, []
    algorithm = gradients.transport.algorithm
    halves = ("reduce_scatter", "all_gather") if schedule == "dear" else ("all_reduce",)
    for group in arena.groups if arena else ():
        nbytes = sum(arena.sizes[place] for place in group)
        buckets.append({
            "parameters": [gradients.names[arena.order[place]] for place in group],
            "places": list(group),
            "nbytes": nbytes,
            "algorithms": {name: algorithm if algorithm != "auto" and len(halves) == 1
                           else comm.chosen(name, nbytes) for name in halves}})
    return {"schedule": schedule, "algorithm": algorithm, "asked": asked, "settled": settled,
            "ranks": comm.size, "nodes": comm.node_count, "buckets": buckets}


def fitting(plan, gradients, asked, comm):
    """Return what `plan` said as Remembered, None unless it is for these ranks and options. Local.

    Whether it is for these gradients in their order shows in the first pass, see `agreed`.
    """
    try:
        wanted = {"algorithm": gradients.transport.algorithm, "asked": asked, "settled": True,
                  "ranks": comm.size, "nodes": comm.node_count}
        if any(plan[key] != value for key, value in wanted.items()):
            return None
        numbers = {unwrapped_name(name): index for index, name in enumerate(gradients.names)}
        found, groups = {}, []
        for bucket in plan["buckets"]:
            groups.append(tuple(bucket["places"]))
            indices = (numbers[unwrapped_name(name)] for name in bucket["parameters"])
            found.update(zip(groups[-1], indices, strict=True))
        order = tuple(found[place] for place in range(len(found)))
        if plan["schedule"] not in TABLE or not order or sum(map(len, groups)) != len(order):
            return None
        kinds = gradients.places.kinds(order)
        nbytes = [sum(nbytes_of(gradients.params[order[place]], kinds[place][2], kinds[place][0])
                      for place in group) for group in groups]
        if nbytes != [bucket["nbytes"] for bucket in plan["buckets"]] or not spans(kinds, groups):
            return None
        return Remembered(plan["schedule"], order, tuple(groups))
    except (LookupError, TypeError, ValueError, AttributeError):  # not written by `plan`
        return None


def spans(kinds, groups):
    """Say whether each group is of one kind, and its members neighbours among those of it. Pure.

    kinds: of each position; groups: positions. Only then is a group one span of the arena.
    """
    counted, places = {}, []
    for kind in kinds:
        places.append((kind, counted.setdefault(kind, 0)))
        counted[kind] += 1
    return all(places[place] == (places[group[0]][0], places[group[0]][1] + number)
               for group in groups for number, place in enumerate(group))


def agreed(order, mine, count, lane):
    """Return (order, None or Remembered) of rank 0 on every rank. Collective.

    order: indices of the parameters to lay out, as this rank has learnt it. mine: what it remembers
    or None; taken up if rank 0's is for rank 0's order. count: of all parameters.
    """
    rows = torch.full((2, count + 1), -1, dtype=torch.int64, device="cpu")
    rows[0, :len(order)] = torch.tensor(order, dtype=torch.int64, device="cpu")
    if mine is not None and mine.order == tuple(order):
        rows[0, count] = list(TABLE).index(mine.schedule)
        for number, group in enumerate(mine.groups):
            rows[1, list(group)] = number
    flat = rows.view(-1)
    lane.broadcast(flat, root=0, what="bucket layout").wait()
    order, schedule = [i for i in rows[0, :count].tolist() if i >= 0], int(rows[0, count])
    if schedule < 0:
        return order, None
    groups = {}
    for position, number in enumerate(rows[1, :len(order)].tolist()):
        groups.setdefault(number, []).append(position)
    return order, Remembered(list(TABLE)[schedule], tuple(order),
                             tuple(tuple(groups[number]) for number in sorted(groups)))
