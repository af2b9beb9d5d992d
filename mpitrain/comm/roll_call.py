"""Who has come to `init`: at the deadline, those that have not are named.

Nothing else is known of the others yet, and the communicator is the user's own: as long as all
come, only a barrier touches it, and a byte of each rank. One whose time is up asks all others, and
each that waits answers.
"""

import time

from mpitrain.errors import Timeout

QUESTION, ANSWER = 31415, 31416  # tags, below the 32767 that every MPI allows
PATIENCE = 2.0  # seconds for an answer: a waiting rank looks for questions 10 times a second
NAMED = 16  # ranks, at most, in the error
LAPSE, PAUSE = 0.1, 0.0002  # seconds between two looks for questions, between two looks at the rest


def await_all(MPI, parent, timeout):
    """Return once every rank of `parent` has called this; raise Timeout after `timeout` seconds."""
    arrived = parent.Ibarrier()
    others = _Others(MPI, parent)
    deadline = time.monotonic() + timeout
    while not arrived.Test():
        others.answer()
        if not others.asked and time.monotonic() > deadline:
            others.ask()
        if time.monotonic() > deadline + PATIENCE:
            raise Timeout(f"mpitrain.init: {others.absent()} did not call it within {timeout:g} s")
        time.sleep(PAUSE)
    others.close()


class _Others:
    """The questions of ranks whose time is up, and the answers."""

    def __init__(self, MPI, parent):
        self.asked = False
        self._parent = parent
        self._anyone, self._status = MPI.ANY_SOURCE, MPI.Status()
        self._answered, self._replies, self._sent = set(), {}, []
        self._next = 0.0

    def answer(self):
        """Answer whoever asked since the last look, at most every LAPSE seconds."""
        if time.monotonic() < self._next:
            return
        self._next = time.monotonic() + LAPSE
        while self._parent.Iprobe(self._anyone, QUESTION, self._status):
            self._reply(self._status.Get_source())

    def _reply(self, asker):
        self._parent.Recv(bytearray(0), asker, QUESTION)
        self._sent.append(self._parent.Isend(b"", asker, ANSWER))
        self._answered.add(asker)

    def ask(self):
        """Ask all others."""
        self.asked = True
        for rank in set(range(self._parent.Get_size())) - {self._parent.Get_rank()}:
            self._replies[rank] = self._parent.Irecv(bytearray(0), rank, ANSWER)
            self._sent.append(self._parent.Isend(b"", rank, QUESTION))

    def absent(self):
        """Name the ranks that have not answered."""
        silent = sorted(rank for rank, reply in self._replies.items() if not reply.Test())
        if not silent:  # all wait now, and some of them for longer than they may
            return f"the last of {self._parent.Get_size()} ranks"
        more = f" and {len(silent) - NAMED} others" if len(silent) > NAMED else ""
        return f"rank{'s' * (len(silent) > 1)} {', '.join(map(str, silent[:NAMED]))}{more}"

    def close(self):
        """Bring to an end what is under way between ranks that have all come. Collective."""
        for rank, asked in enumerate(self._parent.allgather(self.asked)):
            if asked and rank != self._parent.Get_rank() and rank not in self._answered:
                self._reply(rank)
        for request in (*self._replies.values(), *self._sent):
            request.Wait()
