"""How a process ends whose error nobody can catch: at its exit, or in a worker of a loader."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NoReturn

AGAIN = 79  # exit code of a worker process that has begun to run the program again
GUARD = (
    "a worker process started by forkserver or spawn (of a DataLoader, say) imports the "
    "program again: put what it does below `if __name__ == '__main__':`"
)
_fail: Callable[[Exception], NoReturn] | None = None  # what `start` does with such an error
_linger: Callable[[BaseException | None], None] | None = None  # see `before_unfinalized_exit`


def refuse_worker() -> NoReturn:
    """End this process, a worker that runs the program again, with one line. Local.

    An exception would be a traceback of each worker, and the remedy far above the end.
    """
    print(f"mpitrain.init: {GUARD}", file=sys.stderr, flush=True)
    os._exit(AGAIN)


def on_failure(function: Callable[[Exception], NoReturn]) -> None:
    """Let `fail` call function(error). Local."""
    global _fail
    _fail = function


def on_unfinalized_exit(function: Callable[[BaseException | None], None]) -> None:
    """Let `before_unfinalized_exit` call function(error). Local."""
    global _linger
    _linger = function


def before_unfinalized_exit(error: BaseException | None) -> None:
    """Announce an exit without MPI_Finalize because of `error`; mpiexec then kills all ranks."""
    if _linger is not None:
        _linger(error)


def fail(error: Exception, rank: int = 0) -> NoReturn:
    """End this process, and so the job, because of an `error` that nobody can catch."""
    if _fail is not None:
        _fail(error)
    print(f"rank {rank}: {error}", file=sys.stderr, flush=True)
    os._exit(1)
