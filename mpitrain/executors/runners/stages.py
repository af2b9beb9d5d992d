"""Stages: a collective in parts, each carried out by the executor that suits it.

On several nodes `hierarchical` works within the nodes, between them, and within them again. Here
the parts within go through shared slots (`node`) and the part between by messages, so it is the
same program as `collectives.hierarchical` with other executors. A long buffer is cut into segments,
so that one segment's messages overlap the slots of its neighbours:

    slots       S0 S1 G0 S2 G1 ...  G      S: reduce-scatter, G: all-gather among a node's ranks
    messages       M0 M1 M2 ...            M: all-reduce among the twins

A short message takes two stages: everybody gets its node's sum, then all ranks exchange that with
their twins. That is L times as much between the nodes, of what costs by number, not by length.

A node's first L ranks, its lanes, end the reduce-scatter with a share each; the others have an
empty one, so nodes may differ in size.

Reduce-scatter and all-gather have a chunk for each rank. Where the nodes' ranks follow each other,
a node's chunks are one block of the buffer, and each block passes through the slots by itself:

    reduce-scatter    S of every block, then messages among the twins
    all-gather        messages among the twins, and G of the own block meanwhile; G of the others

Where messages serve all ranks at once: `plan`.
"""

from collections import deque
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple

from mpitrain.collectives import TABLE, hierarchical
from mpitrain.collectives.choose import choose_between
from mpitrain.collectives.hierarchical import SEGMENT, place_of
from mpitrain.collectives.machine import DEFAULT
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners.dtypes import Dtype
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.plan import PIECE, Plan, Round, make_plan

SHORT = 4 << 10  # bytes: up to here the stage that is saved outweighs the bytes that are added


class Stage(NamedTuple):
    """One part: its Plan or Exchange, on the buffer from byte `offset` on.

    after: the places, in the list of stages, of those that must have ended. Besides, stages begin
    in the order listed: those through slots among themselves, and the others, too.
    """

    place: int
    plan: object
    offset: int
    after: tuple


@dataclass(frozen=True, eq=False)
class Staged:
    """What a Plan is to one part. Immutable, without addresses."""

    shared = False  # not as a whole
    algorithm: str
    collective: str
    size: int
    dtype: Dtype
    op: str | None
    stages: tuple  # of Stage

    @cached_property
    def sequential(self):
        """Whether each stage waits for the one before it, so that no two overlap."""
        return all(stage.place - 1 in stage.after for stage in self.stages[1:])


class Progress:
    """Which stages of one operation have begun and which have ended."""

    def __init__(self, stages):
        self._stages = stages
        self._waiting = [deque(stage.place for stage in stages if stage.plan.shared is shared)
                         for shared in (True, False)]
        self._places = {}   # Run -> the place of its stage
        self._ended = set()

    def resume(self, stage, run):
        """Note that the stages before `stage` have ended and that `run` carries it out."""
        self._ended.update(range(stage.place))
        self._waiting = [deque(place for place in waiting if place > stage.place)
                         for waiting in self._waiting]
        self.begun(stage, run)

    def ready(self):
        """Yield the stages that may begin now, once: the caller begins them."""
        for waiting in self._waiting:
            while waiting and self._ended.issuperset(self._stages[waiting[0]].after):
                yield self._stages[waiting.popleft()]

    def begun(self, stage, run):
        """Note that `run` carries out `stage`; return it."""
        self._places[run] = stage.place
        return run

    def end(self, run):
        """Note that `run` has ended; return whether all have."""
        self._ended.add(self._places.pop(run))
        return len(self._ended) == len(self._stages)

    @property
    def oldest(self):
        """The Run that has been under way for longest; None between two."""
        return next(iter(self._places), None)


def make(collective, rank, nodes, count, dtype, op, bounds=None, machine=DEFAULT, piece=PIECE):
    """Return the Staged `collective` of `count` elements, or None where there is none. Local.

    rank: of the ranks on `nodes`. bounds: of the ranks' chunks, in elements, as for a Plan.
    machine: the Machine by which the twins' algorithm is chosen. piece: as for a Plan.
    """
    if collective == "all_reduce":
        return all_reduce(rank, nodes, count, dtype, op, machine=machine, piece=piece)
    blockwise = {"all_gather": all_gather, "reduce_scatter": reduce_scatter}.get(collective)
    return blockwise and blockwise(rank, nodes, count, dtype, op, bounds, piece)


def all_reduce(rank, nodes, count, dtype, op, between=None, segment=SEGMENT, machine=DEFAULT,
               piece=PIECE):
    """Return the Staged all-reduce of `count` elements, for `rank` of the ranks on `nodes`. Local.

    between: the row of TABLE["all_reduce"] that the twins run, None for the cheapest on `machine`.
    segment: bytes.
    """
    bounds = chunk_bounds(count, max(1, count * dtype.itemsize // segment))
    if between is None:
        teams, lanes, _, _ = place_of(rank, nodes)
        between = choose_between(len(teams), bounds[1] * dtype.itemsize / lanes, lanes, machine)
    parts = _Parts(rank, nodes, dtype, op, TABLE["all_reduce"][between], piece)
    stages = []
    if count * dtype.itemsize <= SHORT and parts.even:
        first = _add(stages, parts.exchange("all_reduce", count), 0, ())
        _add(stages, parts.messages(count), 0, (first,))
        return Staged("hierarchical", "all_reduce", len(nodes), dtype, op, tuple(stages))
    before = None   # the messages of the segment before
    gather = None   # its all-gather, not listed yet
    for begin, end in pairwise(bounds):
        part, offset = parts.of(end - begin), begin * dtype.itemsize
        scatter = _add(stages, part.scatter, offset, ())
        if gather is not None:
            _add(stages, *gather)
        before = _add(stages, part.messages, offset + part.share, (scatter, before))
        gather = part.gather, offset, (before,)
    _add(stages, *gather)
    return Staged("hierarchical", "all_reduce", len(nodes), dtype, op, tuple(stages))


def all_gather(rank, nodes, count, dtype, op=None, bounds=None, piece=PIECE):
    """Return the Staged all-gather of `count` elements, or None where nodes have no blocks. Local.

    bounds: of the ranks' chunks, in elements; chunk_bounds if left out.
    """
    parts = _blocks("all_gather", rank, nodes, count, dtype, None, bounds, piece)
    if parts is None:
        return None
    messages, exchanges, home = parts
    stages = []
    _add(stages, *exchanges.pop(home), ())
    arrived = _add(stages, messages, 0, ())
    for exchange, offset in exchanges:
        _add(stages, exchange, offset, (arrived,))
    return Staged("hierarchical", "all_gather", len(nodes), dtype, None, tuple(stages))


def reduce_scatter(rank, nodes, count, dtype, op, bounds=None, piece=PIECE):
    """Return the Staged reduce-scatter, as `all_gather`."""
    parts = _blocks("reduce_scatter", rank, nodes, count, dtype, op, bounds, piece)
    if parts is None:
        return None
    messages, exchanges, _ = parts
    stages = []
    reduced = [_add(stages, exchange, offset, ()) for exchange, offset in exchanges]
    _add(stages, messages, 0, reduced)
    return Staged("hierarchical", "reduce_scatter", len(nodes), dtype, op, tuple(stages))


def _blocks(collective, rank, nodes, count, dtype, op, bounds, piece):
    """Return (the Plan among twins, [(Exchange, its offset in bytes) of each block], own place).

    None where a node's chunks are not one block of the buffer.
    """
    width = hierarchical.blocks(nodes)
    if not width:
        return None
    bounds = tuple(bounds or chunk_bounds(count, len(nodes)))
    team = tuple(range(rank - rank % width, rank - rank % width + width))
    within, between = _ops(op, dtype, width)
    row = replace(TABLE[collective]["hierarchical"], program=_BETWEEN[collective])
    plan = make_plan(row, rank, len(nodes), count, dtype, between, bounds, nodes,
                     piece=piece)
    exchanges = []
    for first in range(0, len(nodes), width):
        own = [bound - bounds[first] for bound in bounds[first:first + width + 1]]
        exchange = Exchange(collective, rank % width, width, own[-1], dtype, within, own,
                            team=team, scale=len(nodes))
        exchanges.append((exchange, bounds[first] * dtype.itemsize))
    return plan, exchanges, rank // width


_BETWEEN = {"all_gather": hierarchical.gather_between,
            "reduce_scatter": hierarchical.scatter_between}


def _ops(op, dtype, ranks):
    """Return the ops (within nodes of so many ranks, between them): a mean is divided once.

    By the messages, but of 16-bit floats by whatever comes first.
    """
    early = op == "mean" and dtype.kind == "half" and ranks > 1
    late = op == "mean" and not early
    return "sum" if late else op, "sum" if early else op


def _add(stages, plan, offset, after):
    """List a stage, if there is a `plan`; return its place."""
    if plan is None:
        return None
    place = len(stages)
    stages.append(Stage(place, plan, offset, tuple(p for p in after if p is not None)))
    return place


class _Part(NamedTuple):
    """What one rank does with one segment; None: no part in it."""

    scatter: Exchange | None
    messages: Plan | None
    gather: Exchange | None
    share: int  # bytes from the segment's begin to this lane's share


class _Parts:
    """Makes the plans of one rank, once for each length of a segment."""

    def __init__(self, rank, nodes, dtype, op, row, piece):
        self._teams, self._lanes, self._home, self._place = place_of(rank, nodes)
        self._team = self._teams[self._home]
        self._dtype, self._row, self._size, self._piece = dtype, row, len(nodes), piece
        self._ops = _ops(op, dtype, len(self._team))
        self.even = all(len(team) == self._lanes for team in self._teams)
        self.of = lru_cache(maxsize=None)(self._make)

    def _make(self, count):
        shares = chunk_bounds(count, self._lanes)
        bounds = shares + shares[-1:] * (len(self._team) - self._lanes)  # none beyond the lanes
        messages, begin = None, 0
        if self._place < self._lanes:
            begin, end = shares[self._place], shares[self._place + 1]
            messages = self.messages(end - begin)
        return _Part(self.exchange("reduce_scatter", count, bounds), messages,
                     self.exchange("all_gather", count, bounds), begin * self._dtype.itemsize)

    def exchange(self, collective, count, bounds=None):
        """Return the Exchange among this node's ranks; None if there is one only."""
        if len(self._team) == 1:
            return None
        return Exchange(collective, self._place, len(self._team), count, self._dtype,
                        None if collective == "all_gather" else self._ops[0], bounds,
                        team=self._team, scale=self._size)

    def messages(self, count):
        """Return the twins' all-reduce: the Plan of as many ranks, with the twins' numbers."""
        plan = make_plan(self._row, self._home, len(self._teams), count, self._dtype, self._ops[1],
                         piece=self._piece)
        twins = [team[self._place] for team in self._teams]
        rounds = tuple(Round(_renamed(steps.receives, twins), _renamed(steps.sends, twins),
                             steps.folds) for steps in plan.rounds)
        return replace(plan, algorithm=f"hierarchical, {self._row.name} between nodes",
                       size=self._size, rounds=rounds)


def _renamed(messages, peers):
    return tuple(message._replace(peer=peers[message.peer]) for message in messages)
