"""Creates the communicators and channels of process groups, and reuses those of destroyed ones.

torch calls `new_group` on the members only. They first exchange messages, which can time out and
name a missing rank, and only then create the MPI communicator, which cannot be interrupted.
"""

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

BARRIERS_PER_GROUP = 1 << 32
MAX_REUSABLE = 62  # RankSets of the same ranks: the bits of an int64 mask
_worlds: weakref.WeakKeyDictionary[Communicator, RankSet] = weakref.WeakKeyDictionary()


class BarrierState:
    """The state of monitored barriers, shared by the successive groups of a RankSet."""

    def __init__(self) -> None:
        self.sequence = 0  # number of the latest call
        self.pending: dict[int, tuple[numpy.ndarray, Any]] = {}  # rank: an unfinished receive

    def start_group(self) -> None:
        """Skip to a number that all ranks agree on, whatever barriers they have missed."""
        self.sequence = (self.sequence // BARRIERS_PER_GROUP + 1) * BARRIERS_PER_GROUP


class RankSet:
    """The communicator and the channels behind a process group."""

    def __init__(self, comm: Communicator, channel: Lane, callback_channel: Lane) -> None:
        self.comm, self.channel, self.callback_channel = comm, channel, callback_channel
        self.messages = Messages(comm, "messages")  # the program's send and recv
        self.internal = Messages(comm, "notices")  # group creation and monitored barriers
        self.subsets: dict[tuple[int, ...], list[RankSet]] = {}  # by their ranks
        self.in_use = False
        self.only_torch = False  # torch.distributed has initialized mpitrain, not the program
        self.barriers = BarrierState()


def open_world(seconds: float | None) -> RankSet:
    """Return the RankSet of all ranks, replacing a failed one. All ranks must call it.

    `seconds` is the timeout, unless the program has called `mpitrain.init` itself.
    """
    previous = world.current() if world.is_initialized() else None
    timeout = None if seconds is None else config.timeout_or(seconds)
    comm = world.renew(timeout, debug=dist.get_debug_level() == dist.DebugLevel.DETAIL)
    if comm not in _worlds:
        _worlds[comm] = RankSet(comm, comm.lane("torch").lane, comm.lane("callbacks").lane)
        comm.control.apart(_worlds[comm].callback_channel)  # async_save keeps no pace with steps
        _worlds[comm].only_torch = comm is not previous
    elif timeout is not None and _worlds[comm].only_torch:
        comm.engine.timeout = timeout
    return _worlds[comm]


def get_world(seconds: float | None = None) -> RankSet:
    """Return the RankSet of all ranks. Collective if there is none yet."""
    existing = _worlds.get(world.current()) if world.is_initialized() else None
    return existing or open_world(seconds)


def acquire_subset(everyone: RankSet, ranks: list[int], seconds: float | None) -> RankSet:
    """Return an unused RankSet of `ranks`, all of which must call it."""
    subsets = everyone.subsets.setdefault(tuple(ranks), [])
    free = sum(1 << index for index, subset in enumerate(subsets) if not subset.in_use)
    if common := _common_bits(everyone, ranks, free, seconds):
        subset = subsets[(common & -common).bit_length() - 1]
    else:
        try:
            subset = _create_subset(everyone.comm, ranks, len(subsets))
        except (PeerFailed, MPI.Exception) as error:
            count = sum(map(len, everyone.subsets.values()))
            message = (
                f"MPI could not create a process group beside the {count} that this rank has. "
                "Each takes 5 communicators, and MPICH has about 2048: reuse groups, or release "
                f"one of the same ranks with destroy_process_group(group). MPI reported: {error}"
            )
            raise as_torch(PeerFailed(message)) from error
        subsets.append(subset)
    subset.in_use = True
    return subset


def _create_subset(parent: Communicator, ranks: list[int], index: int) -> RankSet:
    name = f"{parent.name}/{','.join(map(str, ranks))}" + (f" {index + 1}" if index else "")
    group = parent.mpi.Get_group().Incl(ranks)
    what = f"making the group {name}"
    mpi = parent.engine.exclusively(lambda: parent.mpi.Create_group(group), what)
    group.Free()
    comm = parent.subgroup(mpi, ranks, name)
    return RankSet(comm, comm.default_lane, comm.control.channel.lane)  # no optimizer uses it


def _common_bits(everyone: RankSet, ranks: list[int], bits: int, seconds: float | None) -> int:
    """Return the bitwise and of `bits` over `ranks`, computed by the first of them."""
    rank, leader = everyone.comm.rank, ranks[0]
    mask = numpy.array([bits & (1 << MAX_REUSABLE) - 1], numpy.int64)
    messages, purpose = everyone.internal, f", to make the group of ranks {ranks}"
    if rank != leader:
        messages.send(mask, leader, 0, purpose).wait(seconds)
        messages.recv(mask, leader, 0, purpose).wait(seconds)
        return int(mask[0])
    masks = {peer: numpy.zeros(1, numpy.int64) for peer in ranks if peer != rank}
    for peer, work in [(peer, messages.recv(masks[peer], peer, 0, purpose)) for peer in masks]:
        work.wait(seconds)
        mask &= masks[peer]
    for peer in masks:
        messages.send(mask, peer, 0, purpose).wait(seconds)
    return int(mask[0])
