"""Keeps DataLoader workers alive while their rank saves and stops.

Slurm, torchrun and a terminal signal every process of a job. A worker that died of the signal would
make torch raise in the rank before it has saved. torch installs its own handler in each worker, so
a worker starts with the signals blocked, and unblocks them once it has replaced that handler.

torch has no hook for all loaders, but Python has one for each way to start a process: a fork runs
the hooks of `os.register_at_fork`, and spawn and forkserver pickle the `Process`. Both change that
one object, if it is a loader's worker. The loader stays as it is.
"""

import copyreg
import functools
import inspect
import multiprocessing
import multiprocessing.forkserver
import multiprocessing.resource_tracker
import multiprocessing.util
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import context
from multiprocessing.process import BaseProcess
from typing import Any

from mpitrain.utils import run_clock

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)  # that ask for a stop
EXIT_SIGNAL = signal.SIGRTMIN  # a rank sends it instead of SIGTERM; no scheduler does
EXIT_SECONDS = 5.0  # until SIGKILL, for a worker that is stuck outside Python
BLOCKED = (*SIGNALS, EXIT_SIGNAL)
PROTECTED = "mpitrain_protected"  # an attribute of a worker's process
LOOP_PARAMETERS = {"index_queue", "init_fn", "worker_id"}  # in torch's and torchdata's workers
_thread = threading.local()  # `mask`: the signal mask to restore once a worker has started


@functools.cache
def install() -> None:
    """Protect the loader workers that this process starts from now on. Local."""
    os.register_at_fork(before=_before_fork, after_in_parent=_restore_mask)
    os.register_at_fork(after_in_child=lambda: vars(_thread).clear())
    for kind in (context.Process, context.SpawnProcess, context.ForkServerProcess):
        watch_pickles(kind)
    protect_forkserver(start=False)  # the program may start it before its first loader


def watch_pickles(kind: type) -> None:
    """Protect the workers of a class of processes that does not fork."""
    copyreg.pickle(kind, _reduce)


def protect_forkserver(start: bool) -> None:
    """Make a forkserver that has not started yet survive a stop signal."""
    module = "mpitrain.runtime.forkserver_signals"
    server: Any = multiprocessing.forkserver
    preloaded = server._forkserver._preload_modules  # there is no getter
    if module not in preloaded:
        multiprocessing.set_forkserver_preload([module, *preloaded])
    if start:  # now, or it would inherit the signal mask that is meant for a worker
        server.ensure_running()


def protect_resource_tracker() -> None:
    """Start the process that a loader's queues need. By itself it survives only two of SIGNALS."""
    _block_signals()
    try:
        multiprocessing.resource_tracker.ensure_running()
    finally:
        _restore_mask()


# -- in the rank ---------------------------------------------------------------------------------


def _before_fork() -> None:
    # The hook is not told which process starts, but multiprocessing lists all that it has made.
    with suppress(RuntimeError):  # another thread has changed the list
        for process in list(getattr(multiprocessing.process, "_dangling", ())):
            if not hasattr(process, PROTECTED) and _protect(process):
                _block_signals()


def _reduce(process: Any) -> tuple[Any, ...]:
    """Pickle a process as usual. A worker's is protected first."""
    if context.get_spawning_popen() is None or not _protect(process):
        return tuple(process.__reduce_ex__(2))
    method = process._start_method or multiprocessing.get_start_method()
    protect_forkserver(start=method == "forkserver")
    state = {name: value for name, value in vars(process).items() if name != "terminate"}
    state[PROTECTED] = _BlockWhileStarting(state.pop(PROTECTED)())  # last: the rest may not pickle
    return object.__new__, (type(process),), state


class _BlockWhileStarting:
    """Blocks the signals when it is pickled, which is just before the worker is spawned.

    `Process.start` drops the worker's arguments as it returns, and with them `init`.
    """

    def __init__(self, init: Callable[[int], None]) -> None:
        self._init = init

    def __reduce__(self) -> tuple[Any, ...]:
        _block_signals()
        weakref.finalize(self._init, _restore_mask)
        return bool, (True,)


def _protect(process: Any) -> bool:
    """Have a loader's worker that is about to start call `_init_worker`; False for any other."""
    if hasattr(process, PROTECTED):
        return True
    try:
        call = inspect.signature(process._target).bind(*process._args)
    except AttributeError, TypeError, ValueError:  # it has started, or runs something else
        return False
    if not call.arguments.keys() >= LOOP_PARAMETERS:
        return False
    init = call.arguments["init_fn"] = functools.partial(_init_worker, call.arguments["init_fn"])
    process._args = call.args
    setattr(process, PROTECTED, weakref.ref(init))
    process.terminate = functools.partial(_end_workers, [weakref.proxy(process)])
    _end_workers_at_exit(os.getpid())
    return True


def _block_signals() -> None:
    vars(_thread).setdefault("mask", signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED))


def _restore_mask() -> None:
    if (mask := vars(_thread).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@functools.cache
def _end_workers_at_exit(pid: int) -> None:
    """multiprocessing would send the workers of process `pid` SIGTERM, and wait for ever."""

    def end_all() -> None:
        _end_workers([x for x in multiprocessing.active_children() if hasattr(x, PROTECTED)])

    # An atexit handler would run too late in a rank that multiprocessing has started.
    multiprocessing.util.Finalize(None, end_all, exitpriority=0)


def _end_workers(workers: list[Any]) -> None:
    for worker in workers:
        if worker.is_alive():
            with suppress(ProcessLookupError):
                os.kill(worker.pid, EXIT_SIGNAL)
    deadline = run_clock.now() + EXIT_SECONDS
    for worker in workers:
        with suppress(RuntimeError):  # torch's report that an earlier one was killed
            worker.join(max(deadline - run_clock.now(), 0))
        worker.kill()


# -- in the worker -------------------------------------------------------------------------------


def _init_worker(own: Callable[[int], None] | None, worker: int) -> None:
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)  # subprocesses would inherit SIG_IGN
        signal.siginterrupt(number, False)  # or a read in a C library would fail
    signal.signal(EXIT_SIGNAL, lambda *_: os._exit(0))
    rank = multiprocessing.parent_process()
    if rank is not None and rank.sentinel is not None:
        threading.Thread(target=_exit_with, args=(rank,), daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, BLOCKED)
    if own is not None:
        own(worker)
    torch = sys.modules["torch"]
    if torch.multiprocessing.get_sharing_strategy() == "file_system":
        _block_signals()
        try:
            torch.zeros(1, device="cpu").share_memory_()  # starts torch's manager
        finally:
            _restore_mask()


def _exit_with(rank: BaseProcess) -> None:
    """torch notices a killed rank only between batches, and never through a forkserver."""
    rank.join()
    os._exit(0)
