"""Finds hangs that the ranks cannot report themselves: a stopped process, or no output at all."""

import os

from mpitrain.cli.launcher import tree
from mpitrain.runtime.cause import Cause
from mpitrain.runtime.records import Process
from mpitrain.utils import run_clock

INTERVAL = 0.5  # seconds between two checks


class Health:
    """Watches the ranks of one attempt. A timeout of None disables its check.

    A stopped rank is visible on the launcher's host only. Elsewhere the ranks that wait for it
    raise `Timeout`.
    """

    def __init__(self, stopped_timeout: float | None, output_timeout: float | None) -> None:
        self._stopped_timeout, self._output_timeout = stopped_timeout, output_timeout
        self._checked = self._last_output = run_clock.now()
        self._stopped: dict[Process, float] = {}  # for how many seconds

    def note_output(self) -> None:
        self._last_output = run_clock.now()

    def check(self, processes: dict[int, Process]) -> Cause | None:
        """Return the cause of a hang, or None. Call it often."""
        now = run_clock.now()
        if now - self._checked < INTERVAL:
            return None
        elapsed, self._checked = now - self._checked, now
        if self._stopped_timeout:
            host = os.uname().nodename
            self._stopped = {
                process: self._stopped.get(process, -elapsed) + elapsed
                for process in processes.values()
                if process.host == host and tree.is_stopped(process.pid)
            }
            if max(self._stopped.values(), default=0) > self._stopped_timeout:
                return self.stopped_rank()
        if self._output_timeout and now - self._last_output > self._output_timeout:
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
