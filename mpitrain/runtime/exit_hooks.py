"""What a rank does when it ends: shutdown hooks, and errors that no caller can catch."""

import contextlib
import ctypes
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import NoReturn

MAIN_GUARD_HINT = (
    "a worker process started by forkserver or spawn (such as a DataLoader's) imports the "
    "program again: put the main code under `if __name__ == '__main__':`"
)
_failure_handler: Callable[[Exception], None] | None = None
_unfinalized_handler: Callable[[BaseException | None], None] | None = None
_shutdown_hooks: list[weakref.WeakMethod[Callable[[], None]]] = []
exit_fails = threading.Event()  # set by `fail_at_exit`
_thread = threading.local()  # a threaded rank keeps its own hooks here
last_hooks: list[Callable[[], None]] = []


def run_last_hooks() -> None:
    """Run what an exit handler has postponed until after the program's own handlers."""
    while last_hooks:
        last_hooks.pop(0)()


class LastHandler:
    """Runs the last hooks without `start`: atexit frees its handlers once all of them have run."""

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        run_last_hooks()


def on_shutdown(method: weakref.WeakMethod[Callable[[], None]]) -> None:
    """Call `method` before this rank ends, to stop a thread that other ranks depend on."""
    getattr(_thread, "hooks", _shutdown_hooks).append(method)


def run_shutdown_hooks() -> None:
    """Run the hooks in the order of registration. All ranks must call it."""
    hooks = getattr(_thread, "hooks", _shutdown_hooks)
    while hooks:
        if (hook := hooks.pop(0)()) is not None:
            hook()


@contextlib.contextmanager
def thread_as_rank() -> Iterator[None]:
    """Give this thread its own shutdown hooks, and run them unless the block raises."""
    _thread.hooks = []
    try:
        yield
        run_shutdown_hooks()
    finally:
        del _thread.hooks


def refuse_worker() -> NoReturn:
    """End a worker that runs the main program again. A traceback would bury the hint."""
    print(f"mpitrain.init: {MAIN_GUARD_HINT}", file=sys.stderr, flush=True)
    os._exit(1)


def on_failure(function: Callable[[Exception], None]) -> None:
    """Have `fail` call `function` first. It may end the process itself."""
    global _failure_handler
    _failure_handler = function


def fail(error: Exception, rank: int = 0) -> NoReturn:
    """End this process, and so the job, because of an error that no caller can catch."""
    if _failure_handler is not None:
        _failure_handler(error)
    print(f"rank {rank}: {error}", file=sys.stderr, flush=True)
    os._exit(1)


def fail_at_exit() -> None:
    """Set the exit code to 1 from an exit handler. The other handlers and MPI_Finalize still run.

    Python ignores an exception there, so the C library calls `_exit(1)` once Python has ended.
    """
    exit_fails.set()
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc._exit, ctypes.c_void_p(1), None)


def on_unfinalized_exit(function: Callable[[BaseException | None], None]) -> None:
    global _unfinalized_handler
    _unfinalized_handler = function


def before_unfinalized_exit(error: BaseException | None) -> None:
    """Announce an exit without MPI_Finalize, after which mpiexec kills all ranks."""
    if _unfinalized_handler is not None:
        _unfinalized_handler(error)
