"""Leaving: what a rank still does for the others before it ends."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

_process: list[Any] = []  # of a rank that is a process
_thread = threading.local()  # likewise of one that is a thread, see `together`


def at_end(method: weakref.WeakMethod[Callable[[], None]]) -> None:
    """Call what the weak reference `method` stands for before this rank ends. Local.

    For threads that other ranks count on, in the order in which they were named.
    """
    getattr(_thread, "endings", _process).append(method)


def leave() -> None:
    """Do all of that. Collective."""
    endings = getattr(_thread, "endings", _process)
    while endings:
        end = endings.pop(0)()
        if end is not None:
            end()


@contextlib.contextmanager
def apart() -> Iterator[None]:
    """Return a context in which this thread is a rank of its own; if all is well, it leaves."""
    _thread.endings = []
    try:
        yield
        leave()
    finally:
        del _thread.endings
