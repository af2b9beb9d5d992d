"""Keeps the exception that a rank is handling from being hidden by the failure that follows.

A rank that saves in a `finally` block waits for ranks that still train. The job then ends with a
`Disagreement` or a `Timeout`, often before that rank has printed its exception. So the exception
lies in the run directory while such a call lasts, and the launcher reads it if the job fails.
In gloo or NCCL the wait may last until their timeout, so the rank also prints it after a while.
"""

import contextlib
import functools
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any, cast

from mpitrain import config, errors
from mpitrain.runtime import launch, records
from mpitrain.runtime.preemption import outcome
from mpitrain.utils.log import write_line

CONSEQUENCES = (errors.Disagreement, errors.Timeout, errors.PeerFailed, errors.Broken)
MAX_CALLS = 8  # for one exception: after more, the program evidently trains on in its handler


def chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield `error`, and the exceptions that it was raised from or during, the latest first."""
    pending, seen = [error], set()
    while pending:
        if (error := pending.pop()) is not None and id(error) not in seen:
            seen.add(id(error))
            yield error
            pending += [error.__context__, error.__cause__]


def noting[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a collective call that programs make in `except` and `finally` blocks."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if _note.is_open or (sys.exc_info()[1] is None and not _note.is_written):
            return function(*args, **kwargs)
        with _note, _telling_if_slow(sys.exc_info()[1]):
            return function(*args, **kwargs)

    return cast(Function, call)


@contextlib.contextmanager
def _telling_if_slow(error: BaseException | None) -> Iterator[None]:
    """Print `error` if the block lasts longer than MPITRAIN_WARN_AFTER."""
    if error is None or not _is_own_failure(error):
        yield
        return
    seconds = config.environment().warn_after
    rank = launch.torch_variables().get("RANK", launch.identity().rank)

    def tell() -> None:
        trace = "".join(traceback.format_exception(error)).rstrip()
        write_line(
            f"mpitrain: rank {rank} has been saving or synchronizing for {seconds:g} s, and "
            f"may be the only one to do so. It is handling this exception:\n{trace}"
        )

    timer = threading.Timer(seconds, tell)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # no more threads may be made
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def note(error: BaseException | None) -> None:
    """Leave `error`, which this rank is handling, for the launcher. Local."""
    with contextlib.suppress(Exception):  # a diagnostic never raises
        _note.update(error)


def _is_own_failure(error: BaseException) -> bool:
    if isinstance(error, SystemExit):
        return error.code not in (None, 0, *outcome.WELL)
    return isinstance(error, Exception) and not isinstance(error, CONSEQUENCES)


class _Note(threading.local):
    """The file `handling.R`. After a call has raised, it stays until one outside the handler."""

    is_open = is_written = _has_failed = False
    _last = 0, ""  # identifies an exception, which must not be kept alive
    _calls = 0  # during that one

    def __enter__(self) -> None:
        note(sys.exc_info()[1])
        self.is_open = True

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        self.is_open = False
        if raised is None and not self._has_failed:
            self._remove()
        self._has_failed = self.is_written

    def update(self, error: BaseException | None) -> None:
        if self.is_written and self._last in ((id(one), str(one)) for one in chain(error)):
            return  # an earlier call in the same handler has failed
        self._remove()
        if launch.launched() and error is not None and _is_own_failure(error):
            self._write(error)

    def _write(self, error: BaseException) -> None:
        message, kind = str(error), type(error).__name__
        self._calls = self._calls + 1 if (id(error), message) == self._last else 1
        self._last = id(error), message
        if self._calls <= MAX_CALLS:
            self.is_written = True
            trace = "".join(traceback.format_exception(error))
            records.handling(launch.launched(), launch.identity().rank, kind, message, trace)

    def _remove(self) -> None:
        if self.is_written:
            self.is_written = self._has_failed = False
            outcome.remove(launch.launched(), f"handling.{launch.identity().rank}")


_note = _Note()
