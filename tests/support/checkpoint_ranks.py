"""Ranks as threads of this process, for what checkpoints ask of a Communicator.

`together(size, program)` calls program(comm) on every rank and returns what each returned. If ranks
raise, the error of the lowest is raised, with all of them as its `all_ranks`.
"""

import contextlib
import functools
import threading

from patience import PATIENCE


class ThreadComm:
    """One rank's view."""

    node = 0
    node_count = 1
    thread_safe = False
    timeout = None  # that of the environment

    def __init__(self, rank, size, shared):
        self.rank = self.local_rank = rank
        self.size = self.local_size = size
        self.nodes = (0,) * size
        self.shared = shared

    def all_gather_object(self, o):
        self.shared["values"][self.rank] = o
        self.barrier()
        values = list(self.shared["values"])
        self.barrier()
        return values

    def broadcast_object(self, o, root=0):
        return self.all_gather_object(o)[root]

    def all_reduce(self, x, op):
        assert op == "max"
        return functools.reduce(type(x).maximum, self.all_gather_object(x))

    def announce(self, what):
        return contextlib.nullcontext()

    def note_step(self, step, saved=False):
        pass

    def barrier(self):
        self.shared["barrier"].wait(PATIENCE)


def together(size, program):
    shared = {"values": [None] * size, "barrier": threading.Barrier(size)}
    results, errors = [None] * size, [None] * size

    def run(rank):
        try:
            results[rank] = program(ThreadComm(rank, size, shared))
        except BaseException as error:  # noqa: BLE001 - raised below, in the test's own thread
            errors[rank] = error

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    first = next((error for error in errors if error is not None), None)
    if first is not None:
        first.all_ranks = errors
        raise first
    return results
