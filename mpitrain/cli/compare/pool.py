"""Crew: processes that train, one for each core; each run is made by one of them, from its seed."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, wait
from functools import partial
from typing import Any

import torch

from mpitrain.cli.compare.runs import Runs, key
from mpitrain.cli.compare.train import Run
from mpitrain.runtime import launch
from mpitrain.runtime.progress import CLEAR, duration

Asked = dict[str, Any]  # what a run is to be, as plain values
WORTH = 10_000  # steps of ranks: less is trained before a second process has begun
EVERY = 60  # seconds between two lines about the time left, where they cannot be rewritten


class Crew:
    """Who trains with make(asked), and what they have made; a context manager.

    It ends the processes when it is left, in the middle of a run if something was raised.
    """

    def __init__(self, runs: Runs, make: Callable[[Asked], Run]) -> None:
        self._runs, self._make = runs, make
        self._pool: ProcessPoolExecutor | None = None
        self._made: dict[str, Future[Run]] = {}
        self._work = self._done = 0  # steps of ranks
        self._begun = self._shown = time.monotonic()
        self._live, self._pending = sys.stderr.isatty(), False

    def __enter__(self) -> Crew:
        prepare()
        return self

    def __exit__(self, kind: Any, *_: Any) -> None:
        self._clear()
        if self._pool is not None:
            if kind is not None:
                for process in multiprocessing.active_children():
                    process.terminate()
            self._pool.shutdown(cancel_futures=True)

    def begin(self, asked: Sequence[Asked]) -> None:
        """Begin with those that are not there yet, in this order."""
        missing = [one for one in asked if self._runs.find(one) is None]
        work = sum(map(size, missing))
        self._work += work
        cores = min(launch.cores(), len(missing))
        if self._pool is None and (cores < 2 or work < WORTH):
            return
        self._pool = self._pool or ProcessPoolExecutor(
            cores, multiprocessing.get_context("spawn"), alone
        )
        for one in missing:
            self._made[key(one)] = future = self._pool.submit(self._make, one)
            future.add_done_callback(partial(self._keep, one))

    def get(self, asked: Asked) -> Run:
        """Return a run that was begun."""
        found = self._runs.find(asked)
        if found is not None:
            return found
        future = self._made.get(key(asked))
        if future is None:
            self._show()
            found = self._make(asked)
            self._note(asked, found)
            return found
        while not future.done():
            self._show()
            wait([future], timeout=1)
        return future.result()

    def say(self, text: str) -> None:
        """Print a line of the result."""
        self._clear()
        print(text, flush=True)

    def _keep(self, asked: Asked, made: Future[Run]) -> None:
        if not made.cancelled() and made.exception() is None:
            self._note(asked, made.result())

    def _note(self, asked: Asked, run: Run) -> None:
        self._runs.keep(asked, run)
        self._done += size(asked)

    def _show(self) -> None:
        """Tell how long the rest takes, if it goes on as it has."""
        now = time.monotonic()
        if not self._live and now - self._shown < EVERY:
            return
        self._shown = now
        left = (
            duration((now - self._begun) * (self._work / self._done - 1)) + " left"
            if self._done
            else ""
        )
        text = f"# {100 * self._done // self._work} % trained  {left}"
        print(
            f"{CLEAR}{text}" if self._live else text,
            end="" if self._live else "\n",
            file=sys.stderr,
            flush=True,
        )
        self._pending = self._live

    def _clear(self) -> None:
        if self._pending:
            print(CLEAR, end="", file=sys.stderr, flush=True)
            self._pending = False


def size(asked: Asked) -> int:
    """Return about how much work a run is: the steps of all its ranks."""
    return int(asked["ranks"]) * int(asked["steps"])


def prepare() -> None:
    """Let ranks share one core: they are threads."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "ranks train by themselves")  # no batch system ends it


def alone() -> None:
    """Begin a process of the crew: it ends with its parent, and only that hears Ctrl-C."""
    prepare()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def follow() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=follow, daemon=True).start()
