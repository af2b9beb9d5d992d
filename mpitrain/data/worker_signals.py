"""Keeps DataLoader workers alive while their rank saves and stops.

Slurm, torchrun and a terminal signal every process of a job. A worker that died of the signal would
make torch raise in the rank before it has saved. torch installs its own handler in each worker, so
a worker starts with the signals blocked, and unblocks them once it has replaced that handler.

The loader's `multiprocessing_context` does this. Its `worker_init_fn` stays as it is, because
Lightning seeds the workers only if there is none. A loader that has been passed to
`Sampler.batches` has our context only while its workers start, because a program may copy the
context to a loader without workers, which refuses one. torch calls `iter` on the sampler before it
starts the workers, and takes the first batch of indices afterwards.
"""

import functools
import multiprocessing
import multiprocessing.util
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from multiprocessing.context import BaseContext
from multiprocessing.process import BaseProcess
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.data import stateful_loader
from mpitrain.errors import UsageError
from mpitrain.runtime import loader_workers
from mpitrain.runtime.preemption.ending import SIGNALS
from mpitrain.utils import run_clock, torch_compat
from mpitrain.utils.user_code import warn

Loader = TypeVar("Loader")
EXIT_SIGNAL = signal.SIGRTMIN  # a rank sends it instead of SIGTERM; no scheduler does
EXIT_SECONDS = 5.0  # until SIGKILL, for a worker that is stuck outside Python
BLOCKED = (*SIGNALS, EXIT_SIGNAL)
_loaders = WeakIdKeyDictionary()  # of `start`: by sampler, a weak dict with its loaders as keys


def protect_workers(loader: Loader) -> Loader:
    """Let a DataLoader's workers survive a stop signal, so that their rank can save. Local.

    They ignore SIGINT, SIGTERM, SIGUSR1 and SIGUSR2, and end with their rank. The start method,
    seeds and `worker_init_fn` are kept. `Sampler.batches` and the adapters for Transformers and
    Lightning do this for their loaders. `should_stop` cannot: torch has no hook for all workers.

    Call it yourself for a loader inside a prefetcher or a callback, and before Fabric wraps a
    loader. Workers that run already stay unprotected, with a warning. So does a forkserver that
    runs already, except under `mpitrain launch`. Other child processes, such as a dataset's
    `ffmpeg`, are not protected. torch's manager for the sharing strategy "file_system" is
    protected if a worker starts it, and not if the rank does.

    Args:
        loader: A DataLoader, before its first loop or `state_dict()`. It is changed in place.

    Returns:
        The same loader.

    Raises:
        UsageError: If `loader` is no DataLoader.

    Example:
        `validation = mt.protect_workers(DataLoader(held_out, 64, num_workers=4))`
    """
    if not isinstance(loader, DataLoader):
        raise UsageError(f"loader={loader!r:.60}: pass the torch DataLoader, before you wrap it")
    inner = _loader_with_workers(loader)
    if inner is not None and _has_unprotected_workers(inner):
        warn(
            "this DataLoader's workers run already, so a stop signal would end the job without "
            "a save: call mt.protect_workers(loader) before its first loop or state_dict()"
        )
    return protect_if_loader(loader)


def protect_if_loader(loader: Loader) -> Loader:
    """Like `protect_workers`, but do not warn, and return any other iterable unchanged."""
    if (inner := _loader_with_workers(loader)) is not None:
        _install_context(inner).is_permanent = True
    return loader


def start(loader: Any, sampler: Any = None) -> Iterator[Any]:
    """Return `iter(loader)`, and protect the workers of this loop and of later ones.

    Without the loader's `sampler`, it keeps our context.
    """
    if sampler is None:
        return iter(protect_if_loader(loader))
    if (inner := _loader_with_workers(loader)) is not None:
        _loaders.setdefault(sampler, WeakIdKeyDictionary())[inner] = None
        _install_context(inner)  # a wrapper of the sampler may call `iter` only later
    return iter(loader)


def protecting(sampler: Any, batches: Iterator[list[int]]) -> Iterator[list[int]]:
    """Return the `batches` of `sampler`. Its loaders have our context until the first is taken."""
    loaders = _loaders.get(sampler, {})
    for loader in loaders:
        if loader.num_workers:  # the program may have changed it
            _install_context(loader)
    return _after_restoring(loaders, batches)


def _after_restoring(loaders: Iterable[Any], batches: Iterator[list[int]]) -> Iterator[list[int]]:
    for loader in loaders:
        context = loader.multiprocessing_context
        if isinstance(context, _WorkerContext) and not context.is_permanent:
            loader.multiprocessing_context = context._base
    yield from batches


def _install_context(loader: Any) -> Any:
    if not isinstance(loader.multiprocessing_context, _WorkerContext):
        loader.multiprocessing_context = _WorkerContext(loader.multiprocessing_context)
    return loader.multiprocessing_context


def _loader_with_workers(loader: Any) -> Any:
    inner = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    return inner if isinstance(inner, DataLoader) and getattr(inner, "num_workers", None) else None


def _has_unprotected_workers(loader: Any) -> bool:
    is_running = (
        torch_compat.has_running_workers(loader)
        or stateful_loader.has_workers_for_next_loop(loader)
        or stateful_loader.has_unfinished_loop(loader)
    )
    return is_running and not all(
        isinstance(worker, _ProtectedProcess) for worker in torch_compat.workers_of(loader)
    )


class _WorkerContext(BaseContext):
    """The context `base`, or else the default one, with protected processes."""

    is_permanent = False

    def __init__(self, base: Any) -> None:
        self._base = base

    def get_context(self, method: Any = None) -> Any:
        return (self._base or multiprocessing).get_context(method)

    def get_start_method(self, allow_none: bool = False) -> Any:
        return self.get_context().get_start_method(allow_none)

    def Queue(self, maxsize: int = 0) -> Any:
        return self.get_context().Queue(maxsize)

    def Event(self) -> Any:
        return self.get_context().Event()

    def Process(self, target: Callable[..., None], args: tuple[Any, ...]) -> Any:
        create = self.get_context().Process
        protected = torch_compat.wrap_worker_init(target, args, _init_worker)
        # A custom context may start threads, which need no protection.
        if protected is None or not (isinstance(create, type) and issubclass(create, BaseProcess)):
            return create(target=target, args=args)
        if self.get_start_method() == "forkserver":
            loader_workers.protect_forkserver()
        _end_workers_at_exit(os.getpid())
        return _ProtectedProcess(create(target=target, args=protected, daemon=True))


class _ProtectedProcess:
    """What the loader holds in the place of a worker's `process`."""

    def __init__(self, process: Any) -> None:
        self._process = process
        setattr(process, loader_workers.PROTECTED, True)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._process, name)

    def start(self) -> None:
        _with_signals_blocked(self._process.start)

    def terminate(self) -> None:
        _end_workers([self._process])


def _with_signals_blocked(start_process: Callable[[], object]) -> None:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    try:
        start_process()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@functools.cache
def _end_workers_at_exit(pid: int) -> None:
    """multiprocessing would send the workers of process `pid` SIGTERM, and wait for ever."""

    def end_all() -> None:
        children = multiprocessing.active_children()
        _end_workers([child for child in children if hasattr(child, loader_workers.PROTECTED)])

    # An atexit handler would run too late in a rank that multiprocessing has started.
    multiprocessing.util.Finalize(None, end_all, exitpriority=0)


def _end_workers(workers: list[Any]) -> None:
    for worker in filter(BaseProcess.is_alive, workers):
        with suppress(ProcessLookupError):
            os.kill(worker.pid, EXIT_SIGNAL)
    deadline = run_clock.now() + EXIT_SECONDS
    for worker in workers:
        with suppress(RuntimeError):  # torch's report that an earlier one was killed
            worker.join(max(deadline - run_clock.now(), 0))
        worker.kill()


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
    if torch.multiprocessing.get_sharing_strategy() == "file_system":
        _with_signals_blocked(torch.zeros(1, device="cpu").share_memory_)  # starts torch's manager


def _exit_with(rank: BaseProcess) -> None:
    """torch notices a killed rank only between batches, and never through a forkserver."""
    rank.join()
    os._exit(0)
