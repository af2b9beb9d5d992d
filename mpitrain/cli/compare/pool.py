"""Trains the requested runs in one process per core, and caches them in the --runs file."""

import json
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import torch

from mpitrain.cli.compare.train import TrainingResult
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.runtime.progress import CLEAR, duration

RunSpec = dict[str, Any]  # the settings of a run, as JSON values
MIN_WORK = 10_000  # ranks x steps: less is finished before a worker process has started
PROGRESS_SECONDS = 60  # between progress lines if stderr is not a terminal
cache_key = json.dumps


class RunCache:
    """Finished runs, one JSON line each in the file `path` ("" for none)."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._runs: dict[str, TrainingResult] = {}
        try:
            if path:
                self._load(Path(path))
        except OSError as error:
            raise UsageError(f"--runs {path}: {error.strerror}; give another file") from None
        except (ValueError, TypeError) as error:
            problem = f"not written by this command ({error})"
            raise UsageError(f"--runs {path}: {problem}; give another name") from None

    def _load(self, path: Path) -> None:
        if not path.exists():
            if not os.access(path.parent, os.W_OK):  # fail before anything is trained
                raise PermissionError(None, f"{str(path.parent)!r} is not a writable folder")
            return
        *lines, tail = path.read_text().split("\n")
        self._runs = {cache_key(spec): TrainingResult(*run) for spec, run in map(json.loads, lines)}
        if tail and not tail.startswith("[{"):
            raise ValueError(tail[:40])
        if tail:  # a line truncated by a full disk or a kill
            os.truncate(path, path.stat().st_size - len(tail))

    def get(self, spec: RunSpec) -> TrainingResult | None:
        return self._runs.get(cache_key(spec))

    def add(self, spec: RunSpec, run: TrainingResult) -> None:
        self._runs[cache_key(spec)] = run
        if self._path:
            with open(self._path, "a") as file:
                file.write(json.dumps([spec, run]) + "\n")


class TrainingPool:
    """Calls `train` for runs that are not cached. An exception in its block kills the workers."""

    def __init__(self, cache: RunCache, train: Callable[[RunSpec], TrainingResult]) -> None:
        self._cache, self._train = cache, train
        self._workers: ProcessPoolExecutor | None = None
        self._futures: dict[str, Future[TrainingResult]] = {}
        self._total = self._done = 0  # ranks x steps
        self._started = self._last_shown = time.monotonic()
        self._terminal, self._line_open = sys.stderr.isatty(), False

    def __enter__(self) -> TrainingPool:
        configure_process()
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._clear_progress()
        if self._workers is not None:
            for process in multiprocessing.active_children() if error else ():
                process.terminate()
            self._workers.shutdown(cancel_futures=True)

    def submit(self, specs: Sequence[RunSpec]) -> None:
        missing = [spec for spec in specs if self._cache.get(spec) is None]
        missing = [spec for spec in missing if cache_key(spec) not in self._futures]
        work = sum(map(work_of, missing))
        cores = min(launch.cores(), len(missing))
        self._total += work
        if self._workers is None:
            if cores < 2 or work < MIN_WORK:
                return
            spawn = multiprocessing.get_context("spawn")
            self._workers = ProcessPoolExecutor(cores, spawn, init_worker)
        for spec in missing:
            self._futures[cache_key(spec)] = future = self._workers.submit(self._train, spec)
            future.add_done_callback(partial(self._on_done, spec))

    def result(self, spec: RunSpec) -> TrainingResult:
        """Return a submitted run. Without workers it is trained here."""
        if run := self._cache.get(spec):
            return run
        if future := self._futures.get(cache_key(spec)):
            while not future.done():
                self._show_progress()
                wait([future], timeout=1)
            return future.result()
        self._show_progress()
        self._record(spec, run := self._train(spec))
        return run

    def print(self, text: str) -> None:
        self._clear_progress()
        print(text, flush=True)

    def _on_done(self, spec: RunSpec, future: Future[TrainingResult]) -> None:
        if not future.cancelled() and future.exception() is None:
            self._record(spec, future.result())

    def _record(self, spec: RunSpec, run: TrainingResult) -> None:
        self._cache.add(spec, run)
        self._done += work_of(spec)

    def _show_progress(self) -> None:
        now = time.monotonic()
        if not self._terminal and now - self._last_shown < PROGRESS_SECONDS:
            return
        self._last_shown, self._line_open = now, self._terminal
        text = f"# {100 * self._done // self._total} % trained  "
        if self._done:
            text += f"{duration((now - self._started) * (self._total / self._done - 1))} left"
        print(CLEAR + text if self._terminal else text + "\n", end="", file=sys.stderr, flush=True)

    def _clear_progress(self) -> None:
        if self._line_open:
            print(CLEAR, end="", file=sys.stderr, flush=True)
            self._line_open = False


def work_of(spec: RunSpec) -> int:
    return spec["ranks"] * spec["steps"]


def configure_process() -> None:
    torch.set_num_threads(1)  # the ranks are threads that share one core


def init_worker() -> None:
    """Leave Ctrl-C to the parent process, and exit when it does."""
    configure_process()
    signal.signal(signal.SIGINT, signal.SIG_IGN)

    def exit_with(parent: multiprocessing.Process) -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=exit_with, args=[multiprocessing.parent_process()], daemon=True).start()
