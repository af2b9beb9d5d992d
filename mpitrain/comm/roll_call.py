"""Who has come to `init`: at the deadline, those that have not are named.

Nothing else is known of the others yet, and the communicator is the user's own: as long as all
come, only a barrier touches it, and a byte of each rank. One whose time is up asks all others, each
that waits answers, and the asker tells them who is absent. Higher ranks ask later, and not at all
once they have been asked, so the number of messages is linear in the ranks.
"""

import math
import time

from mpitrain.errors import Timeout
from mpitrain.utils import run_clock

QUESTION, ANSWER, RESULT = 31415, 31416, 31417  # tags, below the 32767 that every MPI allows
PATIENCE = 2.0  # seconds for an answer: a waiting rank looks for questions 10 times a second
STAGGER = 0.5  # seconds after which twice as many ranks may ask
NAMED = 16  # ranks, at most, in the error
LAPSE, PAUSE = 0.1, 0.0002  # seconds between two looks for questions, between two looks at the rest


def await_all(MPI, parent, timeout):
    """Return once every rank of `parent` has called this; raise Timeout after `timeout` seconds."""
    arrived = parent.Ibarrier()
    others = _Others(MPI, parent)
    deadline = run_clock.now() + timeout
    turn = deadline + STAGGER * math.log2(parent.Get_rank() + 1)
    while not arrived.Test():
        others.answer()
        if others.begun is None and run_clock.now() > turn:
            others.ask()
        if run_clock.now() > deadline and (absent := others.absent()):
            raise Timeout(f"mpitrain.init: {absent} did not call it within {timeout:g} s")
        time.sleep(PAUSE)
    others.close()


class _Others:
    """The questions of ranks whose time is up, and the answers."""

    def __init__(self, MPI, parent):
        self.asked = False
        self.begun = None  # when this rank asked, or was first asked
        self._result = ""
        self._parent = parent
        self._anyone, self._status = MPI.ANY_SOURCE, MPI.Status()
        self._answered, self._replies, self._sent = set(), {}, []
        self._next = 0.0

    def answer(self):
        """Answer whoever asked since the last look, at most every LAPSE seconds."""
        if run_clock.now() < self._next:
            return
        self._next = run_clock.now() + LAPSE
        while self._parent.Iprobe(self._anyone, QUESTION, self._status):
            self._reply(self._status.Get_source())
            self.begun = self.begun or run_clock.now()
        if self._parent.Iprobe(self._anyone, RESULT, self._status):
            text = bytearray(self._status.Get_count())
            self._parent.Recv(text, self._status.Get_source(), RESULT)
            self._result = text.decode()

    def _reply(self, asker):
        self._parent.Recv(bytearray(0), asker, QUESTION)
        self._sent.append(self._parent.Isend(b"", asker, ANSWER))
        self._answered.add(asker)

    def ask(self):
        """Ask all others."""
        self.asked, self.begun = True, run_clock.now()
        for rank in set(range(self._parent.Get_size())) - {self._parent.Get_rank()}:
            self._replies[rank] = self._parent.Irecv(bytearray(0), rank, ANSWER)
            self._sent.append(self._parent.Isend(b"", rank, QUESTION))

    def absent(self):
        """Name the ranks that have not come; '' while that is being found out."""
        waited = 0.0 if self.begun is None else run_clock.now() - self.begun
        if self._result or waited < (PATIENCE if self.asked else 2 * PATIENCE):
            return self._result
        if not self.asked:  # the rank that asked is gone
            self.ask()
            return ""
        silent = {rank for rank, reply in self._replies.items() if not reply.Test()}
        result = self._name(sorted(silent))
        sends = [self._parent.Isend(result.encode(), rank, RESULT)
                 for rank in self._replies.keys() - silent]
        deadline = run_clock.now() + PATIENCE
        while not all(send.Test() for send in sends) and run_clock.now() < deadline:
            time.sleep(PAUSE)
        return result

    def _name(self, silent):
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
