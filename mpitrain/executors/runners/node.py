"""The node executor: collectives among the ranks of one node, through shared slots.

Ranks exchange through small slots that stay in cache, from and to their ordinary private buffers,
so that the memory traffic is one read and one write of the message per rank. It does what the
algorithm `direct` does; native/slots.c is the code. For ranks on several nodes: `hierarchical`.
Buffers from `regions` need no copies: the ranks reduce them in place.

The slots are a mapping of our own: a file in /dev/shm, allocated at once so that lack of space is
an error with a remedy and not a SIGBUS, unlinked once mapped, with a token that shows whether the
other ranks see the same memory: in containers they may not.
"""

import contextlib
import copy
import ctypes
import mmap
import os
import uuid
from collections import Counter
from typing import NamedTuple

import numpy

from mpitrain.collectives.recursive import fixed_tree
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners.dtypes import OPS
from mpitrain.executors.watchdog.status import process_space
from mpitrain.utils.log import note
from mpitrain.utils.shared_memory import (  # noqa: F401, some are used as this module's
    BRIEF,
    BUDGET,
    CHUNK,
    CROWDED,
    LINE,
    MOST,
    REMEDY,
    WHERE,
    mib,
    slot_chunk,
)

COLLECTIVES = {"all_reduce": 0, "reduce_scatter": 1, "all_gather": 2, "broadcast": 3,
               "all_to_all": 4}
BRIEFS = 1 << 20  # BRIEFS of native/exchange.h: bytes of all ranks that take one step
_warned = set()   # why slots were not opened: each reason is told once, not for every lane


class Exchange:
    """A collective among one node's ranks: what a Plan is to messages. Immutable.

    In the place of rounds it has chunks, which are counted alike. rank, size: among `team`, the
    communicator's ranks that take part, None for all. scale: what the contributions to a mean of
    16-bit floats are divided by, for these ranks may be some of many; None: the size.
    count: None for an all-to-all whose blocks may differ.
    rests: whether nobody waits for this rank any more once the exchange has begun.
    """

    algorithm = "direct through slots"
    shared = True

    def __init__(self, collective, rank, size, count, dtype, op, bounds=None, root=0,
                 reproducible=False, team=None, scale=None):
        self.collective = collective
        self.rank = rank
        self.size = size
        self.dtype = dtype
        self.op = op
        self.team = team
        scaled = op == "mean" and dtype.kind == "half"
        self._bounds = _bounds(collective, size, count, bounds, root)
        ordered = reproducible and op and size != 2  # two terms commute
        self._tree = _pairs(fixed_tree(size)) if ordered else None
        one_strip = count is not None and (collective != "reduce_scatter" or bounds is None)
        count = count or 0
        self.rests = one_strip and count * dtype.itemsize <= min(BRIEF, BRIEFS // size)
        self._what = (ctypes.c_int64 * 11)(
            COLLECTIVES[collective], dtype.code, OPS[op or "sum"], dtype.itemsize, count, root,
            (scale or size) if scaled else 0, _address(self._bounds), _address(self._tree),
            self.rests)
        self.address = ctypes.addressof(self._what)
        self.rounds = range(max(1, -(-count * dtype.itemsize // CHUNK)))  # about: see slots.c

    def out_of_place(self):
        """Return this exchange on a table of blocks, which is then its buffer: see slots.h."""
        other = copy.copy(self)
        other._what = type(self._what)(*self._what[:-1], 1)
        other.address = ctypes.addressof(other._what)
        return other


def _bounds(collective, size, count, bounds, root):
    """Return the ranks' chunks of a collective that has them, as an int64 array, else None."""
    if collective in ("all_reduce", "all_to_all"):
        return None
    if collective == "broadcast":
        bounds = [0] * (root + 1) + [count] * (size - root)
    return numpy.array(bounds or chunk_bounds(count, size), numpy.int64)


def _pairs(tree):
    """Return the additions of a tree of ranks, (into, from) each, in order, as an int64 array."""
    pairs = []

    def add(node):
        if isinstance(node, int):
            return node
        left, right = map(add, node)
        pairs.append((left, right))
        return left

    add(tree)
    return numpy.array(pairs, numpy.int64)


def _address(array):
    return 0 if array is None else array.ctypes.data


class Slots:
    """The shared slots of one lane on this node: owns the mapping.

    memory: a writable buffer of mt_slots_nbytes(size, chunk) bytes, shared by `size` ranks.
    library: the native part. single_copy: whether the kernel is to copy long blocks; by default
    where that is faster, see native/single_copy.c.
    """

    def __init__(self, library, memory, rank, size, chunk, single_copy=None):
        self._library = library
        self._memory = memory
        self.size = size
        place = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        if single_copy is None:
            single_copy = size > 2 or not library.mt_streaming_pays()
        self.address = library.mt_slots_open(place, rank, size, chunk, single_copy)

    @property
    def in_place(self):
        """How many collectives skipped the slots, by mapped buffers or a single copy."""
        return self._library.mt_slots_in_place(self.address)

    def abandon(self):
        """Keep the other ranks from touching the buffer of a failed collective. From any thread."""
        if self.address:
            self._library.mt_slots_abandon(self.address)

    def close(self):
        """Free the slots; the mapping goes with the last reference. Nothing may be under way."""
        address, self.address = self.address, None
        if address:
            self._library.mt_slots_close(address)


class Offer(NamedTuple):
    """What a rank tells the others before they share slots."""

    path: str = ""       # of the file, if it has made one
    token: bytes = b""   # that lies in it
    processes: str = ""  # by whose numbers it knows processes: see status.process_space
    reason: str = ""     # why it cannot take part


def allow_single_copy(library, allowed):
    """Set whether the kernel may copy from a peer's memory; see native/single_copy.c. Local."""
    ctypes.c_int.in_dll(library, "mt_single_copy").value = allowed


def open_sets(library, share, rank, nodes, window, chunk=CHUNK):
    """Return the sets of slots of a lane (see Lane.slots_of), or None: messages. Collective.

    share: value -> list of every rank's value, by rank; collective. nodes: where the ranks are.
    window: how many operations the lane has at once. chunk: bytes exchanged at a time.
    """
    fullest = max(Counter(nodes).values())
    if fullest > MOST:
        _warn(rank, f"{fullest} ranks on a node; shared memory supports {MOST}; start fewer ranks "
                    "with more threads each")
        return None
    team = [r for r, node in enumerate(nodes) if node == nodes[rank]]
    sets = []
    for _ in range(1 if len(team) == len(nodes) else window):
        slots = open_slots(library, share, rank, team, chunk)
        if slots is None:
            for opened in sets:
                opened.close()
            return None
        sets.append(slots)
    return sets


def open_slots(library, share, rank, team, chunk=CHUNK, where=WHERE):
    """Return this rank's Slots, or None with a message if any rank cannot have them. Collective.

    share: see `open_sets`. team: the ranks of this node, of which the first makes the file.
    """
    size = len(team)
    chunk = slot_chunk(size, chunk)
    nbytes = library.mt_slots_nbytes(size, chunk)
    memory, mine = None, Offer(processes=process_space())
    if rank == team[0]:
        memory, mine = _make(where, nbytes)
    offers = share(mine)
    try:
        reason = _refusal([offers[r] for r in team], where)
        if not reason and memory is None:
            memory, reason = _join(offers[team[0]], nbytes, where)
        reasons = [text for text in share(reason) if text]
    finally:
        with contextlib.suppress(OSError):
            if mine.path:
                os.unlink(mine.path)
    if not reasons:
        return Slots(library, memory, team.index(rank), size, chunk)
    _warn(rank, reasons[0])
    return None


def _warn(rank, reason):
    if rank == 0 and reason not in _warned:
        _warned.add(reason)
        note(f"mpitrain: ranks of a node exchange messages instead of shared slots: {reason}")


def _make(where, nbytes):
    """Return the mapping of a new file, or None, and the Offer of it."""
    path, token = os.path.join(where, f"mpitrain-slots-{uuid.uuid4().hex}"), uuid.uuid4().bytes
    memory, reason = _attempt(path, nbytes, os.O_CREAT | os.O_EXCL)
    if memory is not None:
        memory[-16:] = token
    return memory, Offer(path, token, process_space(), reason)


def _refusal(offers, where):
    """Return why the ranks that make these Offers, all on one node, cannot share slots, or ''."""
    if any(offer.reason for offer in offers):
        return next(offer.reason for offer in offers if offer.reason)
    if len({offer.processes for offer in offers}) > 1:
        # The slots ask the kernel whether a peer's process lives, by its number.
        return ("ranks of one host do not see each other's processes: start their containers with "
                "one PID namespace (docker: --pid=host)")
    return ""


def _join(offer, nbytes, where):
    """Return (the mapping of the offered file, ''), or (None, why not)."""
    memory, reason = _attempt(offer.path, nbytes, 0)
    if memory is not None and memory[-16:] != offer.token:
        return None, f"ranks of one host do not share {where}: give their containers one"
    return memory, reason


def _open(path, nbytes, flags):
    fd = os.open(path, os.O_RDWR | flags, 0o600)
    try:
        if flags:
            os.posix_fallocate(fd, 0, nbytes + 16)
        return mmap.mmap(fd, nbytes + 16)
    finally:
        os.close(fd)


def _attempt(path, nbytes, flags):
    """Return (the mapping, ''), or (None, why not): the same words for every file."""
    try:
        return _open(path, nbytes, flags), ""
    except (OSError, ValueError) as error:
        return None, (f"cannot map {mib(nbytes)} MiB of {WHERE} on {os.uname().nodename}: "
                      f"{getattr(error, 'strerror', error)}; {REMEDY}")

