"""Members: the ranks of a process group, and the lanes that they have for it.

torch asks only the members of a subgroup to make it, so these meet by messages: with a deadline,
and the one that does not come is named. Only then they make an MPI communicator, which nothing can
end. What a destroyed group had serves the next one of the same ranks.
"""

from __future__ import annotations

import weakref
from typing import Any

import numpy
import torch.distributed as dist
from mpi4py import MPI

from mpitrain import config
from mpitrain.backend.p2p import Messages
from mpitrain.backend.work import as_torch
from mpitrain.comm import world
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import PeerFailed
from mpitrain.executors.engine.lane import Lane

A_GROUP = 1 << 32  # numbers of monitored barriers that a group may use
MOST = 62  # circles of the same ranks: bits of what they tell each other
_whole: weakref.WeakKeyDictionary[Any, Circle] = weakref.WeakKeyDictionary()


class Roll:
    """What monitored barriers know, of a circle's groups one after the other.

    number: that of the last one, the same on all ranks that have called as many. expected: messages
    that earlier ones have given up, by rank.
    """

    def __init__(self) -> None:
        self.number = 0
        self.expected: dict[int, Any] = {}

    def begin(self) -> None:
        """A group is made of the ranks: here they are in step again."""
        self.number = (self.number // A_GROUP + 1) * A_GROUP


class Circle:
    """The ranks of a group.

    lane: what the program calls. callbacks: what is called beside it, see `Way.lane`, whose order
    is one of its own. messages: from one rank to another; notices: the same, of groups themselves.
    """

    def __init__(self, comm: Any, lane: Lane, callbacks: Lane) -> None:
        self.comm, self.lane, self.callbacks = comm, lane, callbacks
        self.messages, self.notices = Messages(comm, "messages"), Messages(comm, "notices")
        self.parts: dict[tuple[int, ...], list[Circle]] = {}  # made so far, by their ranks
        self.used = False
        self.only_torch = False  # whether the ranks met for torch.distributed
        self.roll = Roll()


def begin(seconds: float | None) -> Circle:
    """Return that of all ranks, sound where an earlier one has failed. Collective.

    seconds: until a wait is given up, unless the program has called `mpitrain.init` itself.
    """
    before = world.current() if world.is_initialized() else None
    timeout = None if seconds is None else config.timeout_or(seconds)
    comm = world.renew(timeout, debug=dist.get_debug_level() == dist.DebugLevel.DETAIL)
    if comm not in _whole:
        _whole[comm] = Circle(comm, comm.lane("torch").lane, comm.lane("callbacks").lane)
        _whole[comm].only_torch = comm is not before
    elif timeout is not None and _whole[comm].only_torch:
        comm._engine.timeout = timeout
    return _whole[comm]


def whole(seconds: float | None = None) -> Circle:
    """Return that of all ranks. Collective, if there is none yet."""
    made = _whole.get(world.current()) if world.is_initialized() else None
    return made or begin(seconds)


def circle_of(everyone: Circle, ranks: list[int], seconds: float | None) -> Circle:
    """Return a Circle of `ranks`, this one too, that no group uses. Collective over them."""
    made = everyone.parts.setdefault(tuple(ranks), [])
    free = sum(1 << place for place, circle in enumerate(made) if not circle.used)
    common = _meet(everyone, ranks, free, seconds)
    if common:
        circle = made[(common & -common).bit_length() - 1]
    else:
        try:
            circle = _circle(everyone.comm, ranks, len(made))
        except (PeerFailed, MPI.Exception) as error:
            count = sum(map(len, everyone.parts.values()))
            raise as_torch(
                PeerFailed(
                    f"MPI could not create a process group beside the {count} that this rank has. "
                    "Each takes 5 communicators, and MPICH has about 2048: reuse groups, "
                    "or release one of "
                    f"the same ranks with destroy_process_group(group). MPI reported: {error}"
                )
            ) from error
        made.append(circle)
    circle.used = True
    return circle


def _circle(comm: Any, ranks: list[int], number: int) -> Circle:
    name = f"{comm._name}/{','.join(map(str, ranks))}" + (f" {number + 1}" if number else "")
    engine = comm._engine
    members = comm.mpi.Get_group().Incl(ranks)
    own = engine.exclusively(lambda: comm.mpi.Create_group(members), f"making the group {name}")
    members.Free()
    engine.owned.append(own)
    nodes = [comm.nodes[rank] for rank in ranks]
    order = list(dict.fromkeys(nodes))
    part = Communicator(
        own,
        engine,
        tuple(order.index(node) for node in nodes),
        timeout=comm.timeout,
        reproducible=comm.reproducible,
        debug=comm.debug,
        name=name,
        ranks=tuple(comm._ranks[rank] for rank in ranks),
        measured=comm._measured,
        seat=comm._seat,
    )
    return Circle(part, part._verbs, part.control._lane.lane)  # nobody steps here: that is free


def _meet(everyone: Circle, ranks: list[int], free: int, seconds: float | None) -> int:
    """Return the bits of `free` that are set on all of `ranks`, once all have called it."""
    me, first = everyone.comm.rank, ranks[0]
    told = numpy.array([free & (1 << MOST) - 1], numpy.int64)
    post, about = everyone.notices, f", to make the group of ranks {ranks}"
    if me != first:
        post.send(told, first, 0, about).wait(seconds)
        post.recv(told, first, 0, about).wait(seconds)
        return int(told[0])
    heard = {rank: numpy.zeros(1, numpy.int64) for rank in ranks if rank != me}
    for rank, work in [(rank, post.recv(word, rank, 0, about)) for rank, word in heard.items()]:
        work.wait(seconds)
        told &= heard[rank]
    for rank in heard:
        post.send(told, rank, 0, about).wait(seconds)
    return int(told[0])
