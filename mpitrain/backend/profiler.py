"""Shows operations in torch's profiler, from launch to completion."""

import contextlib
import threading
from collections.abc import Callable
from datetime import timedelta

import torch

from mpitrain.backend.work import AsyncWork, schedule
from mpitrain.utils import torch_compat


def profiled(name: str, inputs: object, start: Callable[[], AsyncWork]) -> AsyncWork:
    """Return start(), recorded as `name` with the shapes of the tensors in `inputs`."""
    record = torch_compat.begin_record(name, torch_compat.tree_leaves(inputs))
    work, recorded = start(), threading.Event()
    completed: torch.futures.Future[None] = torch.futures.Future()
    torch_compat.end_record(record, completed)  # carries the profiler's state to the other thread

    def end() -> None:
        with contextlib.suppress(Exception):  # the program's own wait raises it
            work.wait()
        completed.set_result(None)
        recorded.set()

    schedule(end)
    return ProfiledWork(work, recorded)


class ProfiledWork(AsyncWork):
    """An operation that completes only when the profiler has recorded its end."""

    def __init__(self, work: AsyncWork, recorded: threading.Event) -> None:
        super().__init__([], work.result())
        self._work, self._recorded = work, recorded

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._work.wait(timeout)
        return self._recorded.wait()

    def is_completed(self) -> bool:
        return self._work.is_completed() and self._recorded.is_set()

    def exception(self) -> BaseException | None:
        return self._work.exception()

    def source_rank(self) -> int:
        return self._work.source_rank()

    _source_rank = source_rank
