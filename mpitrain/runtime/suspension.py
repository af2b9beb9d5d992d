"""Suspends a rank with its PBS job, although MPICH's mpiexec has given it a session of its own.

PBS stops only the job's sessions, which a process cannot rejoin. They hold an ancestor of the rank,
so a helper process stops the rank and its workers for as long as any ancestor is stopped.
"""

import os
import signal
import time

from mpitrain.utils import processes

PERIOD = 0.1  # seconds


def follow_ancestors() -> None:
    """Start the helper, if this process leads a session. Call it before MPI or a thread starts."""
    rank = os.getpid()
    if os.getsid(0) != rank:
        return
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        os.setsid()
        os.closerange(0, max(map(int, os.listdir("/proc/self/fd"))) + 1)  # mpiexec waits for them
        if not os.fork():  # twice, so that the program has no child that it does not know
            _follow(rank)
    finally:
        os._exit(0)


def _follow(rank: int) -> None:
    is_stopped = False
    while (states := _states(rank)) and states[0] != "Z":
        if is_stopped != ("T" in states[1:]):
            is_stopped = not is_stopped
            os.killpg(rank, signal.SIGSTOP if is_stopped else signal.SIGCONT)
        time.sleep(PERIOD)


def _states(pid: int) -> list[str]:
    """Return the states of a process and of its ancestors, as far as they can be read."""
    try:
        stat = processes.read_stat(pid)
    except OSError:
        return []
    return [stat.state, *_states(stat.parent)]
