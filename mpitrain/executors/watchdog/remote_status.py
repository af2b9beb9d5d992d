"""Fetches the status pages of ranks on other nodes through MPI."""

import json
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_PEERS = 64  # asking more ranks would flood the straggler with requests
REQUEST_TAG, REPLY_TAG = 1, 2


class RemoteStatus:
    """Requests and serves pages on the watchdog's own communicator, from one thread at a time."""

    def __init__(self, comm: "MPI.Comm", own_page: Callable[[], dict[str, Any]]) -> None:
        self.answers: dict[int, dict[str, Any]] = {}  # by rank, for the latest request
        self._comm, self._own_page = comm, own_page
        self._request_id = self._missing_replies = 0
        self._sends: list[tuple[MPI.Request, bytes]] = []  # keeps buffers alive

    def ask(self, patience: float) -> None:
        """Request the other ranks' pages, and collect replies for up to `patience` seconds."""
        rank, size = self._comm.Get_rank(), self._comm.Get_size()
        peers = [(rank + offset) % size for offset in range(1, size)][:MAX_PEERS]
        self.answers, self._request_id = {}, self._request_id + 1
        request = self._request_id.to_bytes(8, "big")
        self._sends += [(self._comm.Isend(request, peer, REQUEST_TAG), request) for peer in peers]
        self._missing_replies += len(peers)
        deadline = time.monotonic() + patience
        while len(self.answers) < len(peers) and time.monotonic() < deadline:
            self.answer()
            if not self._receive_reply():
                time.sleep(0.01)

    def answer(self) -> None:
        """Reply to the pending requests without blocking."""
        self._sends = [(send, buffer) for send, buffer in self._sends if not send.Test()]
        while message := self._receive(REQUEST_TAG):
            peer, request = message
            page = {**self._own_page(), "question": int.from_bytes(request, "big")}
            reply = json.dumps(page).encode()
            self._sends.append((self._comm.Isend(reply, peer, REPLY_TAG), reply))

    def _receive_reply(self) -> bool:
        if message := self._receive(REPLY_TAG):
            self._missing_replies -= 1
            page = json.loads(message[1])
            if page.pop("question") == self._request_id:  # replies to earlier requests are dropped
                self.answers[message[0]] = page
        return bool(message)

    def _receive(self, tag: int) -> tuple[int, bytearray] | None:
        from mpi4py import MPI

        status = MPI.Status()
        if not self._comm.Iprobe(MPI.ANY_SOURCE, tag, status):
            return None
        data = bytearray(status.Get_count(MPI.BYTE))
        self._comm.Recv(data, status.source, tag)
        return status.source, data

    def settle(self, seconds: float) -> None:
        """Serve requests until all ranks have their replies, as MPI_Finalize needs. Collective."""
        barrier, deadline = None, time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.answer()
            if not self._receive_reply() and not self._missing_replies and barrier is None:
                barrier = self._comm.Ibarrier()
            if barrier is not None and barrier.Test():
                return
            time.sleep(0.0001)
