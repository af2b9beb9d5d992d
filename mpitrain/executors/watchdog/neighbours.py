"""The processes of this node's other ranks: whether one of them is gone.

MPICH reads long messages out of the sender's memory. If the sender dies meanwhile, point-to-point
calls report that, but MPICH's own non-blocking collectives end without an error and with a wrong
number (5.0.2: 4 of 12 kills of one kind). So what such a collective has brought is believed only if
all processes of the node can still be read: by the same call of the kernel, which fails from the
moment at which a process begins to end.
"""

import ctypes
import errno
import os

from mpitrain.executors.watchdog.status import process_space

MPICH_LIKE = ("MPICH", "Intel MPI", "MVAPICH", "Cray")  # their names for what has MPICH's code


class _Span(ctypes.Structure):
    """struct iovec."""

    _fields_ = [("base", ctypes.c_void_p), ("length", ctypes.c_size_t)]


class Neighbours:
    """Other processes of this node. pids: {rank: process number}."""

    def __init__(self, pids):
        self._pids = tuple(pids.items())
        self._read = ctypes.CDLL(None, use_errno=True).process_vm_readv
        self._read.restype, self._read.argtypes = ctypes.c_ssize_t, [
            ctypes.c_int, ctypes.c_void_p, ctypes.c_ulong, ctypes.c_void_p, ctypes.c_ulong,
            ctypes.c_ulong]
        self._byte = ctypes.create_string_buffer(1)
        self._here = ctypes.byref(_Span(ctypes.addressof(self._byte), 1))
        self._nowhere = ctypes.byref(_Span(1, 1))  # no process has anything at address 1

    def gone(self):
        """Return the ranks whose process is ending or has ended. Local; 1 to 3 us for each."""
        return [rank for rank, pid in self._pids
                if self._read(pid, self._here, 1, self._nowhere, 1, 0) < 0
                and ctypes.get_errno() == errno.ESRCH]


def of(MPI, comm):
    """Return the Neighbours in `comm`, or None where nobody needs to ask them. Collective."""
    if not MPI.get_vendor()[0].startswith(MPICH_LIKE):
        return None
    spaces = comm.allgather((process_space(), os.getpid()))
    me = comm.Get_rank()
    pids = {rank: pid for rank, (space, pid) in enumerate(spaces)
            if rank != me and space and space == spaces[me][0]}
    return Neighbours(pids) if pids else None
