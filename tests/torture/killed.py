"""A loop of one collective in which a rank kills itself in the middle of a call: see test_kills.

    killed.py COLLECTIVE ALGORITHM COUNT VICTIM WHERE PART FOLDER

WHERE: message, before it posts a message of the schedule; fold, after it has folded a half; test,
between two looks at what is under way; moment, at any time in the call. PART: how far into the
call, from 0 to 1. Every other rank checks its sums, leaves what it is told of the end in
FOLDER/told.R, and stays until all have been told: an mpiexec that has lost a rank may lose what the
others print, too.
"""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

import numpy

import mpitrain
from mpitrain.errors import Error
from mpitrain.executors.runners import native, python
from mpitrain.executors.runners.dtypes import OPS

CALLS, FATAL = 12, 5
DEADLINE = 4.0  # seconds
ARGUMENTS = {  # entry of struct mt_mpi: the arguments of the MPI function, all passed as words
    "isend": 7,
    "irecv": 7,
    "test": 3,
    "testsome": 5,
}


class Trap:
    """Kills this process at the `left`th event once it is armed."""

    def __init__(self):
        self.left = None

    def step(self):
        if self.left is not None:
            self.left -= 1
            return self.left < 0
        return False

    def spring(self):
        if self.step():
            os.kill(os.getpid(), signal.SIGKILL)

    def spring_in(self, seconds):
        """Spring it then, in a thread: C code that runs meanwhile does not hold Python's lock."""
        self.left = 0
        threading.Timer(seconds, self.spring).start()


def trap_entries(runner, names, trap):
    """Spring the trap in these entry points of the native runner."""
    for name in names:
        kind = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * ARGUMENTS[name])
        real = kind(getattr(runner._mpi, name))

        def call(*words, real=real):
            trap.spring()
            return real(*words)

        kept.append(kind(call))
        setattr(runner._mpi, name, ctypes.cast(kept[-1], ctypes.c_void_p).value)


def trap_folds(runner, op, trap):
    """Spring the trap in the native runner's kernel that folds float32."""
    kind = ctypes.CFUNCTYPE(
        None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64, ctypes.c_int64, ctypes.c_double
    )
    # struct mt_engine begins with struct mt_mpi, the handle of MPI_BYTE, and a pointer to the
    # table of kernels: its name, then a row of 12 kernels for each op; float32 is the second.
    place = ctypes.c_void_p.from_address(runner._engine + ctypes.sizeof(native._Mpi) + 8)
    table = (ctypes.c_void_p * (1 + 6 * 12)).from_address(place.value)
    table = type(table)(*table)
    entry = 1 + 12 * OPS[op] + 1
    real = kind(table[entry])

    def fold(target, sources, n, count, divisor):
        if trap.step():
            real(target, sources, n, count // 2, divisor)
            os.kill(os.getpid(), signal.SIGKILL)
        real(target, sources, n, count, divisor)

    kept.extend([table, kind(fold)])
    table[entry] = ctypes.cast(kept[-1], ctypes.c_void_p).value
    place.value = ctypes.addressof(table)


def trap_python(where, trap):
    """Spring the trap in the Python runner."""
    owner, name = {
        "message": (python.PythonRunner, "_post"),
        "fold": (python, "fold"),
        "test": (python.PythonRunner, "_test"),
    }[where]
    real = getattr(owner, name)

    def trapped(*arguments):
        trap.spring()
        return real(*arguments)

    setattr(owner, name, trapped)


def set_trap(comm, plan, where):
    """Return a Trap in the executor of `comm`, and how often a call of `plan` comes by it."""
    trap, runner = Trap(), comm.engine.runner
    if where == "fold" and not events(plan, where):
        where = "message"  # a leaf of a tree folds nothing
    if where == "moment":
        pass
    elif isinstance(runner, python.PythonRunner):
        trap_python(where, trap)
    elif where == "fold":
        trap_folds(runner, "sum", trap)
    else:
        names = ("isend", "irecv") if where == "message" else ("test", "testsome")
        trap_entries(runner, names, trap)
        # struct mt_engine begins with a copy of it
        ctypes.memmove(runner._engine, ctypes.byref(runner._mpi), ctypes.sizeof(native._Mpi))
    return trap, events(plan, where)


def events(plan, where):
    """Return how often a call of `plan` comes by the trap; where nobody can say, a few times."""
    rounds = getattr(plan, "rounds", ())
    if where == "test" or not rounds or isinstance(rounds, range):
        return 4
    if where == "fold":
        return sum(len(steps.folds) for steps in rounds)
    return sum(len(steps.receives) + len(steps.sends) for steps in rounds)


def check(comm, collective, x, result):
    """Raise AssertionError for a wrong number."""
    total = comm.size * (comm.size + 1) / 2
    if collective == "all_reduce" or (collective == "reduce" and comm.rank == 0):
        assert (x == total).all()
    elif collective == "reduce_scatter":
        assert (result == total).all()
    elif collective == "all_gather":
        assert all((result[rank] == rank + 1).all() for rank in range(comm.size))
    elif collective == "broadcast":
        assert (x == 1).all()


def loop(comm, collective, algorithm, count, victim, where, part):
    """Make CALLS calls; the victim dies in that of number FATAL."""
    call = comm.bind(collective, numpy.zeros(count, numpy.float32), algorithm=algorithm)._call
    trap, most = set_trap(comm, call.plan, where) if comm.rank == victim else (None, 0)
    begun = 0.0
    for number in range(CALLS):
        if trap and number == FATAL:
            if where == "moment":
                trap.spring_in(2 * part * (time.monotonic() - begun))
            else:
                trap.left = int(part * most)
        begun = time.monotonic()
        x = numpy.full(count, comm.rank + 1, numpy.float32)
        check(comm, collective, x, getattr(comm, collective)(x, algorithm=algorithm))
    if trap:
        time.sleep(10)  # where the moment is still to come
    comm.barrier()


kept = []  # what C code points to
arguments = sys.argv[1:]
comm = mpitrain.init(timeout=DEADLINE)
begun = time.monotonic()
try:
    loop(
        comm,
        *arguments[:2],
        int(arguments[2]),
        int(arguments[3]),
        arguments[4],
        float(arguments[5]),
    )
except Error as error:
    Path(arguments[6], f"told.{comm.rank}").write_text(f"{type(error).__name__}: {error}")
    time.sleep(max(0.0, begun + DEADLINE + 6 - time.monotonic()))  # others may still ask this one
    if "MPITRAIN_LAUNCH" in os.environ:
        raise
except AssertionError:
    Path(arguments[6], f"told.{comm.rank}").write_text("a wrong number")
os._exit(1)
