"""Works: what an asynchronous operation of torch.distributed returns, and the futures of them.

Who calls `wait` drives the engine itself. A future is for those that do not: a thread, the
follower, waits in their stead, in the order in which futures were asked for and callbacks were
attached. So callbacks run in the same order on all ranks, and may start operations of their own and
wait for them: these travel in a lane that only callbacks use.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import DistBackendError

from mpitrain.errors import Error, Timeout
from mpitrain.utils import torch_compat

_kinds: dict[type[Error], type[Error]] = {}  # of mpitrain's errors: those that torch has, too


def as_torch(error: Error) -> Error:
    """Return `error` as one that programs for torch catch: a DistBackendError, a RuntimeError."""
    if isinstance(error, DistBackendError):
        return error
    late = "the timeout of an operation has passed: " if isinstance(error, Timeout) else ""
    return _backend_error(type(error), f"{late}{error}")


def _backend_error(kind: type[Error], message: str) -> Error:
    if kind not in _kinds:
        _kinds[kind] = type(
            kind.__name__,
            (kind, DistBackendError),
            {
                "__module__": __name__,  # where pickle would not find the class by its name
                "__reduce__": lambda error: (_backend_error, (kind, str(error))),
            },
        )
    return _kinds[kind](message)


class Act(torch_compat.Work):
    """An operation of a group under way, as one or several Works of the engine.

    finish: called once all have ended, to put the result where the program wants it. tensors: the
    result. seconds: the deadline of each wait, None for the engine's.
    """

    def __init__(
        self,
        works: Sequence[Any],
        tensors: list[Any],
        finish: Callable[[], Any] | None = None,
        seconds: float | None = None,
    ) -> None:
        super().__init__()
        self.works, self._tensors, self._finish = works, tensors, finish
        self._seconds = seconds
        self._lock = threading.Lock()
        self._future: Future | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return when it has ended; raise what mpitrain's own Work raises."""
        seconds = timeout.total_seconds() if timeout else 0
        with self._lock:
            for work in self.works:
                try:
                    work.wait(seconds if seconds > 0 else self._seconds)
                except Error as error:
                    raise as_torch(error) from error
            if self._finish is not None:
                self._finish()
            self.works, self._finish = (), None
        return True

    def synchronize(self) -> None:
        """Return when it has ended."""
        self.wait()

    def is_completed(self) -> bool:
        """Say whether it has ended, well or badly; the result is in its place then."""
        if not all(work.done() for work in self.works):
            return False
        if self.exception() is None:
            self.wait()
        return True

    def is_success(self) -> bool:
        """Say whether it has ended well."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> BaseException | None:
        """Return why it has failed, if it has."""
        return next((work.error for work in self.works if work.error is not None), None)

    def result(self) -> list[Any]:
        """Return the tensors of the result."""
        return self._tensors

    def source_rank(self) -> int:
        """Return who sent it: of a message only."""
        raise RuntimeError("only a message that was received has a sender")

    _source_rank = source_rank

    def get_future(self) -> Future:
        """Return a future of the list of tensors."""
        if self._future is None:
            self._future = Future(self)
            follow(self._future.settle, self)
        return self._future


def together(acts: Sequence[Act], tensors: list[Any]) -> Act:
    """Return one Act for several."""

    def finish() -> None:
        for act in acts:
            act.wait()

    return Act([], tensors, finish)


class Done(torch_compat.Work):
    """An operation that has ended: one object for all that nobody asks anything."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return at once."""
        return True

    def result(self) -> list[Any]:
        """Return nothing."""
        return []


DONE: Any = Done()


class Future(torch.futures.Future):  # type: ignore[type-arg]
    """A future whose callbacks run in the order in which they were attached, on every rank."""

    def __init__(self, act: Act | None = None) -> None:
        super().__init__()
        self._act = act

    def settle(self) -> None:
        """Give it the result of its operation."""
        assert self._act is not None
        try:
            self._act.wait()
        except Exception as error:
            self.fail(error)
        else:
            self.set_result(self._act.result())

    def wait(self) -> Any:
        """Return the value, once it is there. Who waits for an operation drives it."""
        if self._act is not None and not self.done():
            self._act.wait()
            return self._act.result()
        return super().wait()

    def then(self, callback: Callable[[Any], Any]) -> Future:
        """Return the future of callback(this one)."""
        made = Future()

        def call() -> None:
            with contextlib.suppress(Exception):  # the callback is told when it asks for the value
                self.wait()
            try:
                value = callback(self)
            except Exception as error:
                made.fail(error)
            else:
                made.set_result(value)

        follow(call)
        return made

    def fail(self, error: Exception) -> None:
        """End it with `error`, which is raised by whoever asks for the value, C++ included."""

        def unwrap(_: Any) -> None:
            raise error

        self._set_unwrap_func(unwrap)
        self.set_result(Failed(error))


class Failed(torch.Tensor):
    """The value of a failed future: a tensor whose every use raises the error.

    Python cannot set the error state of a future, so DDP's C++ code reads the value in any case.
    """

    error: Exception
    __torch_function__ = torch_compat.disabled_torch_function  # type: ignore[assignment]

    def __new__(cls, error: Exception) -> Failed:
        """Make a tensor without storage."""
        failed: Any = torch_compat.wrapper_subclass(cls, (1,), device=torch.device("cpu"))
        failed.error = error
        return failed

    @classmethod
    def __torch_dispatch__(
        cls,
        _: Any,
        types: Any,
        args: Any = (),  # type: ignore[override]
        kwargs: Any = None,
    ) -> Any:
        error = next(
            x.error for x in torch_compat.tree_leaves((args, kwargs)) if isinstance(x, cls)
        )
        if isinstance(error, RuntimeError):
            raise error
        raise RuntimeError(f"{type(error).__name__}: {error}") from error  # the class gloo raises


class Follower:
    """A thread that calls functions in their order, each when it is its turn."""

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._follow, name="mpitrain futures", daemon=True)
        self._thread.start()
        self.put = self._tasks.put

    def here(self) -> bool:
        """Say whether this is the thread: what a callback calls, it calls from here."""
        return threading.get_ident() == self._thread.ident

    def _follow(self) -> None:
        while True:
            self._tasks.get()()


_follower: list[Follower] = []  # made when the first future is asked for


def within_callback() -> bool:
    """Say whether this thread runs callbacks of futures."""
    return bool(_follower) and _follower[0].here()


def follow(task: Callable[[], None], act: Act | None = None) -> None:
    """Have the follower do `task`; at once, if this is the follower, or if `act` has ended."""
    if within_callback() or (act is not None and act.is_completed()):
        task()
        return
    if not _follower:
        _follower.append(Follower())
    _follower[0].put(task)
