"""Keeps DataLoader workers alive while their rank saves and stops.

Slurm, torchrun and a terminal signal every process of a job. A worker that died of the signal would
make torch raise in the rank before it has saved.
"""

import functools
import multiprocessing.sharedctypes
import multiprocessing.util
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from mpitrain.runtime.preemption.ending import SIGNALS


def start(loader: Any) -> Iterator[Any]:
    """Return `iter(loader)`. Workers that this starts leave requests to stop to their rank."""
    if not (isinstance(loader, DataLoader) and loader.num_workers):
        return iter(loader)
    own = loader.worker_init_fn
    loader.worker_init_fn = functools.partial(_init_worker, _exit_flag(os.getpid()), own)
    try:
        return iter(loader)
    finally:
        loader.worker_init_fn = own


@functools.cache
def _exit_flag(pid: int) -> Any:
    """Return a shared flag that is set before process `pid` ends its workers with SIGTERM."""
    flag = multiprocessing.sharedctypes.RawValue("b", 0)
    # An atexit handler would run too late in a rank that multiprocessing has started.
    multiprocessing.util.Finalize(None, setattr, (flag, "value", 1), exitpriority=0)
    return flag


def _init_worker(is_exiting: Any, own: Callable[[int], None] | None, worker: int) -> None:
    def handle(*_: object) -> None:
        if is_exiting.value:
            os._exit(0)

    for number in SIGNALS:
        signal.signal(number, handle)  # subprocesses would inherit SIG_IGN
    if own is not None:
        own(worker)
