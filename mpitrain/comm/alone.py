"""One process without MPI: what stands in for the Communicator where none was made.

Only what checkpoints and samplers ask of a Communicator. For the verbs call `mpitrain.init`, which
works on one process as well.
"""

import contextlib
from types import SimpleNamespace

from mpitrain.config import environment


class Alone:
    """The only rank."""

    rank = 0
    size = 1
    node = 0
    node_count = 1
    local_rank = 0
    local_size = 1
    nodes = (0,)
    thread_safe = False

    def __init__(self):
        self.control = SimpleNamespace(stop=False, reason=0, save=False, ending=None)

    @property
    def timeout(self):
        """The seconds after which a wait fails."""
        return environment().timeout

    def broadcast_object(self, o, root=0):
        """Return `o`."""
        return o

    def all_gather_object(self, o):
        """Return [o]."""
        return [o]

    def all_reduce(self, x, op="sum"):
        """Return `x`."""
        return x

    def barrier(self):
        """Return."""

    def note_step(self, step, saved=False):
        """Return: there is no status page."""

    def announce(self, what):
        """Return a context that tells nobody."""
        return contextlib.nullcontext()
