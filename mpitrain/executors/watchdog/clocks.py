"""How this rank's clock stands to rank 0's: measured by messages there and back. For the trace.

Rank 0 answers every ping with its own time. The answer was written some time between ping and
answer, so the offset is that time against the middle of the two, and half of the time between is
the most by which it can be wrong. The quickest of many counts.
What becomes of it: `cli.reports.clocks`.
"""

import struct
import time
from typing import NamedTuple

from mpitrain import trace
from mpitrain.utils import run_clock

ASKING, TELLING = 3, 4  # tags
PINGS = 200             # at most, for each rank
ENOUGH = 15e-6          # seconds: a round trip that needs no better
TIME = struct.Struct("d")

_abandoned = []         # requests given up, with their buffers: MPI may still write there


class Offset(NamedTuple):
    """Rank 0's clock minus this rank's, at `at` of this rank's; `error`: at most, either way."""

    at: float
    seconds: float
    error: float


def offset(comm, patience=60.0):
    """Return the Offset of this rank, or None if rank 0 did not answer in time. Collective.

    comm: an mpi4py communicator that nothing else uses now. Cost: two messages, up to PINGS times,
    for each rank in turn.
    """
    rank, size = comm.Get_rank(), comm.Get_size()
    deadline = run_clock.now() + patience
    if rank > 0:
        return _ask(comm, deadline)
    for peer in range(1, size):
        while _received(comm, bytearray(1), peer, ASKING, deadline):
            if not _sent(comm, TIME.pack(trace.now()), peer, TELLING, deadline):
                break
    return Offset(trace.now(), 0.0, 0.0)


def _ask(comm, deadline):
    """Ping rank 0 and return the best Offset; an empty message ends it."""
    best, told = None, bytearray(TIME.size)
    for _ in range(PINGS):
        begun = trace.now()
        if not (_sent(comm, b"?", 0, ASKING, deadline)
                and _received(comm, told, 0, TELLING, deadline)):
            return None
        ended = trace.now()
        middle, error = (begun + ended) / 2, (ended - begun) / 2
        if best is None or error < best.error:
            best = Offset(middle, TIME.unpack(told)[0] - middle, error)
        if error < ENOUGH / 2:
            break
    _sent(comm, b"", 0, ASKING, deadline)
    return best


def _sent(comm, data, peer, tag, deadline):
    return _ended(comm.Isend(data, peer, tag), None, deadline)


def _received(comm, buffer, peer, tag, deadline):
    """Say whether a message that is not empty has filled `buffer` before the deadline."""
    from mpi4py import MPI

    status = MPI.Status()
    return (_ended(comm.Irecv(buffer, peer, tag), status, deadline)
            and status.Get_count(MPI.BYTE) > 0)


def _ended(request, status, deadline):
    while not request.Test(status):
        if run_clock.now() > deadline:
            _abandoned.append(request)
            return False
        time.sleep(0)
    return True


def note(comm, name):
    """Put this rank's Offset, measured now, into its trace as the fact `name`. Collective."""
    found = offset(comm)
    if found is not None:
        trace.note(name, **found._asdict())
