"""Finds hangs that the ranks cannot report themselves: a stopped process, or no output at all."""

import os
import time

from mpitrain.cli.launcher import tree
from mpitrain.runtime.cause import Cause
from mpitrain.runtime.records import Process

INTERVAL = 0.5  # seconds between two checks
# A longer gap counts as this much: `scontrol suspend` and Ctrl-Z stop the launcher too.
MAX_GAP = 2.0


class Health:
    """Watches the ranks of one attempt. A timeout of None disables its check.

    A stopped rank is visible on the launcher's host only. Elsewhere the ranks that wait for it
    raise `Timeout`.
    """

    def __init__(self, stopped_timeout: float | None, output_timeout: float | None) -> None:
        self._stopped_timeout, self._output_timeout = stopped_timeout, output_timeout
        self._checked = time.monotonic()
        self._stopped: dict[Process, float] = {}  # for how many seconds
        self._silence = 0.0

    def note_output(self) -> None:
        self._silence = -min(time.monotonic() - self._checked, MAX_GAP)  # `check` adds it again

    def check(self, processes: dict[int, Process]) -> Cause | None:
        """Return the cause of a hang, or None. Call it often."""
        now = time.monotonic()
        if now - self._checked < INTERVAL:
            return None
        elapsed, self._checked = min(now - self._checked, MAX_GAP), now
        self._silence += elapsed
        if self._stopped_timeout:
            host = os.uname().nodename
            self._stopped = {
                process: self._stopped.get(process, -elapsed) + elapsed
                for process in processes.values()
                if process.host == host and tree.is_stopped(process.pid)
            }
            if max(self._stopped.values(), default=0) > self._stopped_timeout:
                return self.stopped_rank()
        if self._output_timeout and self._silence > self._output_timeout:
            text = f"no rank has printed anything for {self._output_timeout:g} s (--output-timeout)"
            return self.stopped_rank() or Cause(None, "", text, "", 0)
        return None

    def stopped_rank(self) -> Cause | None:
        """Return the rank that has been stopped for the longest time, or None."""
        if not self._stopped:
            return None
        process, seconds = max(self._stopped.items(), key=lambda item: item[1])
        text = f"hangs: its process was stopped by a signal such as SIGSTOP {seconds:.0f} s ago"
        return Cause(process.rank, process.host, text, "", 0)
