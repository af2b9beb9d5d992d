"""Polls a run directory for the files `stop` and `save`, which `mpitrain jobs` writes."""

import contextlib
import math
import os
import time

from mpitrain.utils.filesystem import LookupCache

POLL_SECONDS = 0.2  # each poll asks a shared file system
_saves_taken = 0  # how often this process has removed the file `save`


class RequestFiles:
    """One reader of the requests. Only rank 0 reads them; the other ranks pass "".

    Whichever reader finds the file `save` removes it. Each compares the process's count of those
    with its own, so that none takes a request from another.
    """

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._lookups = LookupCache(run_dir)
        self._polled_at = -math.inf
        self._saves_seen = _saves_taken

    def poll(self) -> tuple[bool, bool]:
        """Return whether a stop is requested, and whether a new save is. Neither between polls."""
        global _saves_taken
        now = time.monotonic()
        if not self._run_dir or now - self._polled_at < POLL_SECONDS:
            return False, False
        self._polled_at = now
        self._lookups.refresh()  # or NFS would show another node's file a minute later
        stop = os.path.exists(os.path.join(self._run_dir, "stop"))
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(self._run_dir, "save"))
            _saves_taken += 1
        save = _saves_taken > self._saves_seen
        self._saves_seen = _saves_taken
        return stop, save
