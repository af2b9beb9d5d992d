"""What a rank asks those of other nodes, through MPI: what are you doing?

Only the watch uses it, on a communicator of its own and from one thread at a time. Every question
gets an answer, the status page, if its rank lives; one that comes too late is received and dropped.
"""

import json
import time
from collections.abc import Callable
from typing import Any

ASKED = 64  # ranks that one rank asks at most: more would flood the one that is slow
QUESTION, ANSWER = 1, 2


class Questions:
    """Asks and answers. content: what returns this rank's page."""

    def __init__(self, comm: Any, content: Callable[[], dict[str, Any]]) -> None:
        self.answers: dict[int, dict[str, Any]] = {}  # rank: its page, of the newest question
        self._comm = comm
        self._content = content
        self._number = 0
        self._owed = 0  # answers that have not come
        self._sent: list[tuple[Any, bytes]] = []  # under way: (request, buffer)

    def ask(self, patience: float) -> None:
        """Ask the other ranks and collect what comes within `patience` seconds."""
        rank, size = self._comm.Get_rank(), self._comm.Get_size()
        near = [(rank + n) % size for n in range(1, size)][:ASKED]
        self.answers, self._number = {}, self._number + 1
        question = self._number.to_bytes(8, "big")
        for peer in near:
            self._sent.append((self._comm.Isend(question, peer, QUESTION), question))
        self._owed += len(near)
        deadline = time.monotonic() + patience
        while len(self.answers) < len(near) and time.monotonic() < deadline:
            self.answer()
            if not self._take():
                time.sleep(0.01)

    def answer(self) -> None:
        """Answer the questions that have come; nothing blocks."""
        from mpi4py import MPI

        self._sent = [(request, text) for request, text in self._sent if not request.Test()]
        status = MPI.Status()
        while self._comm.Iprobe(MPI.ANY_SOURCE, QUESTION, status):
            question = bytearray(8)
            self._comm.Recv(question, status.source, QUESTION)
            page = {**self._content(), "question": int.from_bytes(question, "big")}
            text = json.dumps(page).encode()
            self._sent.append((self._comm.Isend(text, status.source, ANSWER), text))

    def _take(self) -> bool:
        """Receive an answer, if one has come; say whether."""
        from mpi4py import MPI

        status = MPI.Status()
        if not self._comm.Iprobe(MPI.ANY_SOURCE, ANSWER, status):
            return False
        data = bytearray(status.Get_count(MPI.BYTE))
        self._comm.Recv(data, status.source, ANSWER)
        self._owed -= 1
        page = json.loads(data)
        if page.pop("question") == self._number:
            self.answers[status.source] = page
        return True

    def settle(self, seconds: float) -> None:
        """Return when nothing is under way: before, MPI must not be ended. Collective.

        A rank comes to the barrier with all its answers, and goes on to answer until all have come.
        """
        end, deadline = None, time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.answer()
            if not self._take() and not self._owed and end is None:
                end = self._comm.Ibarrier()
            if end is not None and end.Test():
                return
            time.sleep(0.0001)
