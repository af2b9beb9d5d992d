"""The processes of one launch on this host, wherever they went: other sessions, other parents.

Every process that a launch starts inherits MPITRAIN_LAUNCH, a name used once; /proc shows it. That
finds workers whose parent has died, which neither a process group nor a walk over children does.
Without /proc only mpiexec's own process group is known.
"""

import contextlib
import ctypes
import os
import signal
import sys
import time
from pathlib import Path

from mpitrain.runtime import cleanup
from mpitrain.utils import processes, run_clock

PR_SET_PDEATHSIG = 1  # linux/prctl.h


def members(launch_id):
    """Return the process ids of launch `launch_id` on this host, without this process."""
    pids = (int(folder.name) for folder in Path("/proc").glob("[0-9]*"))
    return [pid for pid in pids if pid != os.getpid() and is_member(pid, launch_id)]


def is_member(pid, launch_id):
    """Say whether process `pid` belongs to launch `launch_id`."""
    mark = b"MPITRAIN_LAUNCH=" + launch_id.encode() + b"\0"
    try:
        return mark in Path(f"/proc/{pid}/environ").read_bytes() + b"\0"
    except OSError:
        return False  # ended meanwhile, or another user's


def orphans(launch_id, leaders):
    """Return those of its `members` that are in the process group of one of `leaders`."""
    found = []
    for pid in members(launch_id):
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(pid) in leaders:
                found.append(pid)
    return found


def gone(launch_id, seconds):
    """Say whether no process of launch `launch_id` is left; wait so long for the last to end."""
    deadline = run_clock.now() + seconds
    while members(launch_id):
        if run_clock.now() > deadline:
            return False
        time.sleep(0.01)
    return True


def exit_status(pid):
    """Return (signal, code) of a process that is about to be gone, or None if it is not known."""
    try:
        status = processes.read_stat(pid).wait_status
    except OSError:
        return None
    return (status & 0x7F, status >> 8) if status else None


def is_stopped(pid):
    """Say whether a signal has stopped the process. A debugger's stop does not count."""
    try:
        return processes.read_stat(pid).state == "T"
    except OSError:
        return False


def kill(pids):
    """Send SIGKILL to each of `pids` that is still there."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def kill_all(launch_id, seconds):
    """Kill the processes of a launch, also those forked meanwhile; say whether all are gone."""
    deadline = run_clock.now() + seconds
    while pids := members(launch_id):
        if run_clock.now() > deadline:
            return False
        kill(pids)
        time.sleep(0.01)
    return True


def end_with_parent(number=signal.SIGTERM, scheduler="", is_open_mpi=False):
    """Return what mpiexec's process does first: ask for that signal when this process dies.

    With any other than SIGTERM, it also blocks SIGINT and SIGTERM.
    scheduler: see `launch.unattended_scheduler`.
    is_open_mpi: also remove the session directory of an earlier mpiexec with the same pid.
    """
    if sys.platform != "linux":
        return None
    prctl = ctypes.CDLL(None).prctl  # found before the fork: the child may not load anything

    def prepare():
        prctl(PR_SET_PDEATHSIG, number)
        if is_open_mpi:
            cleanup.remove_mpiexec_session(os.getpid())
        if scheduler == "pbs":  # in place of a session, by which PBS finds a job's processes
            os.setpgid(0, 0)
        if scheduler == "lsf":  # its signal at the time limit would kill MPICH's mpiexec
            signal.signal(signal.SIGUSR2, signal.SIG_IGN)
        if number != signal.SIGTERM:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM])

    return prepare
