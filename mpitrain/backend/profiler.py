"""Records: operations as torch's profiler shows them, from their start to their end."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch

from mpitrain.backend.work import Act, follow
from mpitrain.utils import torch_compat


def recorded(name: str, given: Any, begin: Callable[[], Act]) -> Act:
    """Return begin(), an operation that the profiler under way is told of as `name`.

    given: the tensors that this rank gives, in lists or not; it may want their shapes.
    Who waits for the operation waits until the profiler knows of its end.
    """
    record = torch_compat.begin_record(name, torch_compat.tree_leaves(given))
    act, ended = begin(), threading.Event()
    over: torch.futures.Future[None] = torch.futures.Future()
    torch_compat.end_record(record, over)  # in the follower, with what the profiler needs

    def end() -> None:
        with contextlib.suppress(Exception):  # who waits is told
            act.wait()
        over.set_result(None)
        ended.set()

    follow(end)
    return Shown(act, ended)


class Shown(Act):
    """An Act whose end the profiler has to see. Its methods are those of the Act."""

    def __init__(self, act: Act, ended: threading.Event) -> None:
        super().__init__([], act.result(), None)
        self._act, self._ended = act, ended

    def wait(self, timeout: Any = None) -> bool:
        """Return when it has ended, and the profiler knows."""
        self._act.wait(timeout)
        self._ended.wait()
        return True

    def is_completed(self) -> bool:
        """Say whether it has ended."""
        return self._act.is_completed() and self._ended.is_set()

    def exception(self) -> BaseException | None:
        """Return why it has failed, if it has."""
        return self._act.exception()

    def source_rank(self) -> int:
        """Return who sent it."""
        return self._act.source_rank()

    _source_rank = source_rank
