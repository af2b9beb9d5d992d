"""Fails the gloo collectives that wait for a rank whose program has ended.

Gloo learns of that when the rank's sockets close, but MPI keeps its process until all ranks have
ended. The watchdog cannot see gloo's calls, so the rank closes its connections while it waits.
"""

import sys
import threading
import weakref
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any

from mpitrain.runtime import cause, launch, mpi_lifecycle, records

SECONDS = 3.0  # for collectives that are still in flight
KEY, TAG = "mpitrain ended", 30002
# With their stores. A DDP model keeps even a destroyed group open.
groups: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
_lock = threading.Lock()  # Python must not end while the thread is in torch


def note_groups() -> None:
    if "torch" in sys.modules and sys.modules["torch"].distributed.is_available():
        from mpitrain.utils.torch_compat import gloo_groups

        groups.update(gloo_groups())


def disconnect_later() -> None:
    """Disconnect after SECONDS, unless all ranks have ended by then. Call it at exit."""
    if groups:
        timer = ExitStack()
        mpi_lifecycle.thread_stoppers.append(timer.close)
        timer.callback(_forget)
        with suppress(RuntimeError):  # Python 3.12 starts no thread at exit
            timer.enter_context(mpi_lifecycle.after(SECONDS, _disconnect))


def name_ended_rank() -> None:
    """After a failure, print which rank has disconnected; gloo gives only an address."""
    if not cause.GLOO_CLOSED.search(repr(getattr(sys, "last_value", ""))):
        return
    note_groups()
    for store in groups.values():
        with suppress(RuntimeError):
            if store.check([KEY]):
                text = cause.ENDED_EARLY.format(store.get(KEY).decode())
                mpi_lifecycle.warn(launch.identity().rank, text, urgent=True)
                mpi_lifecycle.drain_output()  # MPI_Abort follows
                return


def _forget() -> None:
    with _lock:
        groups.clear()


def _disconnect() -> None:
    with _lock:
        for group, store in groups.items():
            if launch.launched():
                records.ended(launch.launched(), launch.identity().rank)
            with suppress(RuntimeError):  # gloo has no abort, but closes all sockets at a timeout
                store.set(KEY, str(launch.identity().rank))
                tensor = sys.modules["torch"].zeros(1, device="cpu")
                group.recv_anysource([tensor], TAG).wait(timedelta(milliseconds=1))
