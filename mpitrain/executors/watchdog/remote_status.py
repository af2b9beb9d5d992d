"""The watchdog's MPI messages between nodes."""

import contextlib
import time
import zlib
from typing import TYPE_CHECKING

from mpitrain.utils import run_clock

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_PEERS = 64  # ranks that a node asks for an analysis, if those before do not reply
REQUEST_TAG, REPLY_TAG = 1, 2  # a node's pages; the report
STANDBY_TAG, WAKE_TAG = 3, 4  # pages that need no reply; a request to stop exists
PROBES = 16  # a probe may advance the library by one packet, and report no message yet

_abandoned: list[object] = []  # requests, with the buffers that MPI may still use


class RemoteStatus:
    """Sends and receives on the watchdog's own communicator, from one thread at a time.

    No call blocks, because the peer may be stopped or lost. At most one message per peer and tag
    is in flight; of those that wait behind it, the latest is kept.
    """

    def __init__(self, comm: MPI.Comm) -> None:
        self._comm = comm
        self._queued: dict[tuple[int, int], bytes] = {}  # by peer and tag
        self._sends: dict[tuple[int, int], tuple[MPI.Request, bytes]] = {}
        self._receives: list[tuple[MPI.Request, int, int, bytearray]] = []

    def send(self, peer: int, tag: int, data: bytes) -> None:
        self._queued[peer, tag] = zlib.compress(data, 1)
        if (peer, tag) not in self._sends:
            self._start(peer, tag)

    def poll(self) -> list[tuple[int, int, bytes]]:
        """Advance all transfers; return the peer, tag and data of the messages that arrived."""
        from mpi4py import MPI

        status, misses = MPI.Status(), 0
        while misses < PROBES:
            if not self._comm.Iprobe(MPI.ANY_SOURCE, MPI.ANY_TAG, status):
                misses += 1
                continue
            data = bytearray(status.Get_count(MPI.BYTE))
            request = self._comm.Irecv(data, status.source, status.tag)
            self._receives.append((request, status.source, status.tag, data))
        for key in [key for key, (request, _) in self._sends.items() if self._ended(request)]:
            del self._sends[key]
            if key in self._queued:
                self._start(*key)
        arrived, receives, self._receives = [], self._receives, []
        for request, peer, tag, data in receives:
            if not self._ended(request):
                self._receives.append((request, peer, tag, data))
                continue
            with contextlib.suppress(zlib.error):  # the transfer has failed
                arrived.append((peer, tag, zlib.decompress(data)))
        return arrived

    def settle(self, seconds: float) -> None:
        """Complete all ranks' transfers, as MPI_Finalize needs, or give up. Collective."""
        self._queued.clear()
        barrier, deadline = None, run_clock.now() + seconds
        while run_clock.now() < deadline:
            self.poll()
            if barrier is None and not self._sends:  # being synchronous, they have been matched
                barrier = self._comm.Ibarrier()
            if barrier is not None and barrier.Test() and not self._receives:
                return
            time.sleep(0.0001)
        _abandoned.append(self)

    def _start(self, peer: int, tag: int) -> None:
        from mpi4py import MPI

        data = self._queued.pop((peer, tag))
        with contextlib.suppress(MPI.Exception):  # the peer is lost, which the report will say
            self._sends[peer, tag] = self._comm.Issend(data, peer, tag), data

    def _ended(self, request: MPI.Request) -> bool:
        from mpi4py import MPI

        try:
            return request.Test()
        except MPI.Exception:
            _abandoned.append(request)
            return True
