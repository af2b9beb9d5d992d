"""Reports the progress of staging: to the user as a bar, and to waiting ranks as being busy."""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections.abc import Callable

from mpitrain.runtime import launch
from mpitrain.runtime.progress import CLEAR, metric

LIVE_SECONDS, LOG_SECONDS = 0.2, 30.0  # between two bars on a terminal, and in a log
ANNOUNCE_SECONDS = 600.0  # an announcement expires after an hour, so it is renewed


class Progress:
    """The progress of copying `total` bytes; printed only with `show`. Call `close` at the end.

    `announce` is that of the communicator, if other ranks may be waiting for this one.
    """

    def __init__(
        self,
        total: int,
        label: str,
        show: bool,
        announce: Callable[[str], contextlib.AbstractContextManager[object]] | None = None,
    ) -> None:
        self._make_announcement = announce
        self._total, self._label, self._show = total, label, show
        self._finished = 0  # bytes of the files that are complete
        self._live = launch.on_terminal()
        self._began = self._printed = time.monotonic()
        self._announcements = contextlib.ExitStack()
        self._announce()
        self._print(0)

    def update(self, nbytes: int) -> None:
        """Note that `nbytes` of the current file are copied."""
        now = time.monotonic()
        if now - self._announced > ANNOUNCE_SECONDS:
            self._announce()
        if now - self._printed >= (LIVE_SECONDS if self._live else LOG_SECONDS):
            self._print(self._finished + nbytes)

    def finish_file(self, nbytes: int) -> None:
        self._finished += nbytes
        self.update(0)

    def close(self) -> None:
        self._announcements.close()
        self._print(self._finished, last=True)

    def _announce(self) -> None:
        self._announced = time.monotonic()
        if self._make_announcement:
            self._announcements.enter_context(self._make_announcement(self._label))

    def _print(self, done: int, last: bool = False) -> None:
        self._printed = time.monotonic()
        if self._show:
            text = self._format(done)
            with contextlib.suppress(OSError, ValueError):  # a closed stream must not end the copy
                end = "" if self._live and not last else "\n"
                print(CLEAR * self._live + text, end=end, file=sys.stderr, flush=True)

    def _format(self, done: int) -> str:
        try:
            from tqdm import tqdm
        except ImportError:
            return f"{self._label}: {metric(done)}B of {metric(self._total)}B"
        # A tqdm object would start a thread and fix the start method of multiprocessing.
        return tqdm.format_meter(
            done,
            self._total,
            self._printed - self._began,
            ncols=shutil.get_terminal_size().columns - 1 if self._live else None,
            prefix=self._label,
            ascii=True,
            unit="B",
            unit_scale=True,
        )
