"""The Work and Future objects of torch.distributed operations, and their profiler ranges.

`wait` drives the engine in the calling thread. For futures a callback thread does the waiting, in
the order in which they were requested and callbacks were attached. Callbacks thus run in the same
order on all ranks, and may run collectives of their own, on a separate channel.
"""

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import DistBackendError

from mpitrain.errors import Error, Timeout, UsageError
from mpitrain.executors.engine.seat import HelperThread
from mpitrain.utils import cpu_share, gpu_threads, torch_compat

Finish = Callable[[], object] | None  # puts the result in place when the operation has completed
_error_classes: dict[type[Error], type[Error]] = {}


def as_torch(error: Error) -> Error:
    """Return `error` as one that is also a DistBackendError, which torch programs catch."""
    if isinstance(error, DistBackendError):
        return error
    prefix = "the timeout of an operation has passed: " if isinstance(error, Timeout) else ""
    return _backend_error(type(error), f"{prefix}{error}")


@contextlib.contextmanager
def translate_errors() -> Iterator[None]:
    """Apply `as_torch` to any failure in the block, except a UsageError."""
    try:
        yield
    except UsageError, DistBackendError:
        raise
    except Error as error:
        raise as_torch(error) from error


def _backend_error(base: type[Error], message: str) -> Error:
    def reduce(error: Error) -> tuple[Any, ...]:  # pickle cannot find the class by its name
        return _backend_error, (base, str(error))

    if base not in _error_classes:
        members = {"__module__": __name__, "__reduce__": reduce}
        _error_classes[base] = type(base.__name__, (base, DistBackendError), members)
    return _error_classes[base](message)


class AsyncWork(torch_compat.Work):
    """An operation in flight, made of the engine's `works`, whose result is `tensors`."""

    sender: int | None = None  # of a receive that names it

    def __init__(
        self,
        works: Sequence[Any],
        tensors: list[Any],
        finish: Finish = None,
        seconds: float | None = None,  # timeout of each wait; None for the engine's
    ) -> None:
        super().__init__()
        self.works, self._tensors, self._finish, self._seconds = works, tensors, finish, seconds
        self._lock = threading.Lock()
        self._future: Future | None = None
        gpus = _gpus_of(tensors) if gpu_threads.selected() else ()
        self._launch_streams = list(map(_current_stream, gpus)) if gpus else ()
        self._results: dict[torch.Stream, torch.Event] = {}  # by launch stream, once awaited

    def wait(self, timeout: timedelta | None = None) -> bool:
        seconds = timeout.total_seconds() if timeout else 0
        with self._lock:
            for work in self.works:
                try:
                    work.wait(seconds if seconds > 0 else self._seconds)
                except Error as error:
                    raise as_torch(error) from error
            if self._finish is not None:
                self._finish()
            for stream in self._launch_streams:
                self._order(stream)
            self.works, self._finish = (), None
        return True

    def _order(self, launch: torch.Stream) -> None:
        """Make later waits follow the stream of the first, on which the result is complete."""
        current = _current_stream(launch.device)
        if launch in self._results:
            current.wait_event(self._results[launch])
            return
        self._results[launch] = current.record_event()
        if self._finish is not None:  # it has read tensors whose memory `launch` may now reuse
            launch.wait_event(self._results[launch])

    def synchronize(self) -> None:
        self.wait()

    def is_completed(self) -> bool:
        if not all(work.done() for work in self.works):
            return False
        return self.exception() is not None or self.wait()  # which puts the result in place

    def is_success(self) -> bool:
        return self.is_completed() and self.exception() is None

    def exception(self) -> BaseException | None:
        return next((work.error for work in self.works if work.error is not None), None)

    def result(self) -> list[Any]:
        return self._tensors

    def source_rank(self) -> int:
        if self.sender is None:
            raise RuntimeError("only a message that was received has a sender")
        return self.sender

    _source_rank = source_rank

    def get_future(self) -> Future:
        if self._future is None:
            self._future = Future(self, [stream.device for stream in self._launch_streams])
            schedule(self._future.resolve, self)
        return self._future


def _current_stream(device: torch.device) -> Any:
    """Not torch.accelerator's, whose events create a context on GPU 0 if a thread frees them."""
    return torch.get_device_module(device.type).current_stream(device)


def _tensors_in(value: object) -> list[torch.Tensor]:
    return [x for x in torch_compat.tree_leaves(value) if isinstance(x, torch.Tensor)]


def _gpus_of(value: object) -> set[torch.device]:
    return {x.device for x in _tensors_in(value) if x.device.type in gpu_threads.GPU_TYPES}


def combine_works(works: Sequence[AsyncWork], tensors: list[Any]) -> AsyncWork:
    return AsyncWork([], tensors, lambda: [work.wait() for work in works])


class CompletedWork(torch_compat.Work):
    """The result of a synchronous operation. All of them share the instance DONE."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def result(self) -> list[Any]:
        return []


DONE: Any = CompletedWork()


def profiled(name: str, inputs: object, start: Callable[[], AsyncWork]) -> AsyncWork:
    """Return start(), recorded as `name` with the shapes of the tensors in `inputs`."""
    record = torch_compat.begin_record(name, torch_compat.tree_leaves(inputs))
    work = start()
    recorded = threading.Event()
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


class Future(torch.futures.Future):  # type: ignore[type-arg]
    """A future whose callbacks run in the order in which they were attached, on every rank.

    On each of `devices`, a stream that waits for it waits for the stream that completed it.
    """

    def __init__(self, work: AsyncWork | None = None, devices: Sequence[torch.device] = ()) -> None:
        super().__init__(devices=list(devices))
        self._work, self._devices = work, devices
        self._unpicklable: object = None  # a callback's result, of which torch gets the tensors

    def resolve(self, compute: Callable[[], object] | None = None) -> None:
        """Complete with what `compute` returns or raises; by default with the work's result."""
        try:
            value = (compute or self.wait)()
        except Exception as error:
            return self.fail(error)
        try:
            for tensor in torch_compat.extract_tensors(value) if self._devices and compute else ():
                if not tensor.is_sparse:
                    tensor.untyped_storage()  # as torch does; CSR tensors have none
        except Exception:
            self._unpicklable, value = (
                value,
                [x for x in _tensors_in(value) if x.layout == torch.strided],
            )
        self.set_result(value)

    def wait(self) -> Any:
        if self._work is not None and not self.done():
            self._work.wait()
            return self._work.result()
        super().wait()
        return self.value()

    def value(self) -> Any:
        return super().value() if self._unpicklable is None else self._unpicklable

    def then(self, callback: Callable[[Any], Any]) -> Future:
        def compute() -> object:
            with contextlib.suppress(Exception):  # raised when the callback reads the value
                self.wait()
            return callback(self)

        chained = Future(devices=self._devices)
        schedule(lambda: chained.resolve(compute))
        return chained

    def fail(self, error: Exception) -> None:
        """Complete with `error`, which every reader of the value gets, C++ included."""

        def unwrap(_: object) -> None:
            raise error

        torch_compat.set_unwrap_func(self, unwrap)
        self.set_result(FailedTensor(error))


class FailedTensor(torch.Tensor):
    """The value of a failed future: a tensor without storage whose every use raises the error.

    Python cannot set the error state of a future, so DDP's C++ code reads the value in any case.
    """

    error: Exception
    __torch_function__ = torch_compat.disabled_torch_function

    def __new__(cls, error: Exception) -> FailedTensor:
        failed: Any = torch_compat.wrapper_subclass(cls, (1,), device=torch.device("cpu"))
        failed.error = error
        return failed

    @classmethod
    def __torch_dispatch__(cls, *call: Any, **kw: Any) -> Any:
        error = next(x.error for x in torch_compat.tree_leaves((call, kw)) if isinstance(x, cls))
        if isinstance(error, RuntimeError):
            raise error
        raise RuntimeError(f"{type(error).__name__}: {error}") from error  # the class gloo raises


class CallbackThread(HelperThread):
    """Runs the queued `tasks` in order."""

    def __init__(self) -> None:
        super().__init__(name="mpitrain futures", daemon=True)
        self.tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        # One entry for each wait: the next backward may wait before this thread has ended the last.
        self._waits: list[None] = []
        self.start()

    @cpu_share.all_cores()
    def run(self) -> None:
        while True:
            self._run(self.tasks.get())

    def _run(self, task: Callable[[], None]) -> None:
        self.idle = False
        task()
        self.idle = True

    @property
    def blocks_program(self) -> bool:
        return bool(self._waits)

    def note_awaited(self) -> None:
        """Tell the watchdog that the program waits until the queued tasks are done."""
        self._waits.append(None)
        self.tasks.put(self._waits.pop)


_callback_thread: list[CallbackThread] = []  # started for the first future


def within_callback() -> bool:
    return bool(_callback_thread) and threading.get_ident() == _callback_thread[0].ident


def schedule(task: Callable[[], None], work: AsyncWork | None = None) -> None:
    """Run `task` in the callback thread; at once if this is it, or if `work` has completed."""
    if within_callback() or (work is not None and work.is_completed()):
        return task()
    if not _callback_thread:
        _callback_thread.append(CallbackThread())
    _callback_thread[0].tasks.put(gpu_threads.on_current_stream(task))
    if torch_compat.current_graph_task_id() != -1:  # DDP waits at the end of backward, in C++
        torch_compat.queue_callback(_callback_thread[0].note_awaited)


torch_compat.skip_methods(AsyncWork, CompletedWork, Future)  # as for Group: DDP calls them
