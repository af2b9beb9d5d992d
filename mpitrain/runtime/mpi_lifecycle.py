"""MPI_Init and MPI_Finalize with deadlines, and the preparation for MPI_Abort.

Neither call can be interrupted, so at its deadline a thread ends the process. mpi4py holds the GIL
in both, which would stop that thread: they are called through ctypes, which releases it.
"""

import contextlib
import ctypes
import fcntl
import os
import sys
import termios
import threading
import time
from array import array
from collections.abc import Callable, Iterator
from functools import cache
from queue import SimpleQueue
from types import ModuleType, TracebackType
from typing import Any

from mpitrain import config
from mpitrain.errors import PeerFailed, Timeout
from mpitrain.runtime import exit_hooks
from mpitrain.utils import rdma, run_clock
from mpitrain.utils.log import note, write_line

MIN_INIT_SECONDS = 20.0  # a timeout chosen for collectives can be too short for ranks to start
DRAIN_SECONDS = 5.0
Deadline = tuple[threading.Event, float, Callable[[], None]]  # done, run_clock time, action
aborting = threading.Event()  # set when mpi4py will call MPI_Abort at exit
_failed = array("i")  # the buffer of `_await_all`: it must outlive an unfinished request
thread_stoppers: list[Callable[[], None]] = []  # of threads that use MPI until its very end


def initialize(MPI: ModuleType, level: str, rank: int, timeout: float | None = None) -> None:
    """Call MPI_Init_thread on all ranks; end the process if it exceeds `timeout` seconds."""
    environment = config.environment()
    seconds = max(timeout or environment.timeout, MIN_INIT_SECONDS)

    def explain(waited: float) -> str:
        cause = rdma.memlock_warning() or (
            "either another rank has not called mpitrain.init() (raise the timeout if it needs "
            "longer), or the nodes cannot reach each other (see the MPI's own messages)"
        )
        return f"MPI_Init has not returned after {waited:g} s; {cause}"

    warn_after = min(environment.warn_after, seconds)
    required = getattr(MPI, f"THREAD_{level.upper()}")
    provided = ctypes.c_int()
    with after(warn_after, lambda: warn(rank, explain(warn_after), urgent=True)):
        with after(seconds, lambda: exit_hooks.fail(Timeout(explain(seconds)), rank)):
            _call(MPI, "MPI_Init_thread", None, None, required, ctypes.byref(provided))
    before_finalize(MPI, stop_threads)
    before_finalize(MPI, lambda: _await_all(MPI, False))


def stop_threads() -> None:
    """Stop the threads that still use MPI. Local; once all ranks have ended their programs."""
    while thread_stoppers:
        thread_stoppers.pop()()


@cache
def before_finalize(MPI: ModuleType, function: Callable[[], object]) -> None:
    """Have MPI_Finalize begin with `function`, whoever calls it. The last registered runs first."""

    def delete(*_: object) -> None:
        function()

    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=delete), None)


def create_group(parent: Any, ranks: list[int]) -> Any:
    """Return a communicator of these ranks of `parent`; end the process if one does not call it."""
    seconds, rank = config.environment().timeout, parent.rank
    late = Timeout(f"not all of the ranks {ranks} have called init with this list in {seconds:g} s")
    with after(seconds, lambda: exit_hooks.fail(late, rank)):
        return parent.Create_group(parent.Get_group().Incl(ranks))


def finalize(MPI: ModuleType, failed: bool, on_timeout: Callable[[float, int], None]) -> None:
    """Call MPI_Finalize on all ranks, with a deadline that starts when all have called it.

    A rank may work on for hours after `mpitrain.shutdown()`, and must not be ended for that.
    `on_timeout` runs in another thread, with the seconds and a rank that has `failed`, or -1.
    """
    failed_rank = _await_all(MPI, failed)
    seconds = config.environment().finalize_timeout
    if failed_rank is None:
        MPI.Finalize()
        return
    with after(seconds, lambda: on_timeout(seconds, failed_rank)):
        _call(MPI, "MPI_Finalize")


def _await_all(MPI: ModuleType, failed: bool) -> int | None:
    """Wait, once, for all ranks to finish; return one that has failed, -1 or None (not known)."""
    if _failed:
        return None
    _failed.append(MPI.COMM_WORLD.rank if failed else -1)
    request = MPI.COMM_WORLD.Iallreduce(MPI.IN_PLACE, _failed, MPI.MAX)
    seconds = config.environment().timeout
    start = run_clock.now()
    while not request.Test():
        if run_clock.now() - start > seconds:  # a rank initialized by mpi4py never calls this
            late = f"another rank still runs {seconds:g} s after this one has finished"
            text = f"{late}; waiting for it in MPI_Finalize, without a deadline"
            warn(MPI.COMM_WORLD.rank, text, urgent=True)
            return None
        time.sleep(0.001)
    return _failed[0]


@cache
def abort_on_uncaught_exception() -> None:
    """After an uncaught exception, let mpi4py call MPI_Abort when Python has shut down.

    If the rank only exits, MPICH's mpiexec may report the SIGKILL that it sends to the others.
    """
    from mpi4py.run import set_abort_status

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        previous(kind, error, trace)
        if os.getpid() == pid:  # not in a forked child
            drain_output()
            aborting.set()
            set_abort_status(130 if isinstance(error, KeyboardInterrupt) else 1)

    previous, pid = sys.excepthook, os.getpid()
    sys.excepthook = hook


def drain_output() -> None:
    """Wait until mpiexec has read this process's output: at an abort it drops what is unread."""
    deadline = run_clock.now() + DRAIN_SECONDS
    zero = bytes(4)
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):  # no open file
            stream.flush()
            while not stream.seekable() and fcntl.ioctl(stream, termios.FIONREAD, zero) != zero:
                if run_clock.now() >= deadline:
                    break
                time.sleep(0.005)


def warn(rank: int, text: str, urgent: bool = False) -> None:
    """Log one line that names the rank and its node; print it in any case if `urgent`."""
    line = f"mpitrain: rank {rank} on {os.uname().nodename}: {text}"
    with contextlib.suppress(OSError, ValueError):
        (write_line if urgent else note)(line)


def _call(MPI: ModuleType, name: str, *arguments: object) -> None:
    # The global scope comes first, as for the dynamic linker: profilers preload these functions.
    function = getattr(ctypes.CDLL(None), name, None) or getattr(ctypes.CDLL(MPI.__file__), name)
    if code := function(*arguments):
        raise PeerFailed(f"{name} failed with error code {code}; see the MPI's own messages")


@contextlib.contextmanager
def after(seconds: float, action: Callable[[], None]) -> Iterator[None]:
    """Call `action` in a thread if the block takes longer than `seconds`."""
    done = threading.Event()
    _deadlines().put((done, run_clock.now() + seconds, action))
    try:
        yield
    finally:
        done.set()


@cache
def _deadlines() -> SimpleQueue[Deadline]:
    """Return the queue of the thread that waits for deadlines, one after the other.

    The thread starts with MPI_Init and stays, because Python 3.12 starts none at exit.
    """
    queue: SimpleQueue[Deadline] = SimpleQueue()

    def watch() -> None:
        while True:
            done, when, action = queue.get()
            while not done.wait(min(when - run_clock.now(), 1.0)):
                if run_clock.now() >= when:
                    action()
                    break

    threading.Thread(target=watch, name="mpitrain deadlines", daemon=True).start()
    return queue
