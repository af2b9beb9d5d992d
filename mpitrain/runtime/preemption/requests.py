"""Reads the request to stop from the run directory, once for all ranks of a node.

The rank that holds the node's `Lease` polls the files and stores what it finds. If the watchdog has
MPI messages between nodes, only the first node polls often, and wakes the others when it finds a
request. They share one poll a second, in case that node hangs.
"""

import contextlib
import os
import time
from typing import Any, NamedTuple

from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import node_state

TICK = 0.25  # seconds between a rank's reads of the lease
LEASE_SECONDS = 1.0
WAKE_SECONDS = 2.0  # until a node is woken: its watchdog receives once a second


class StopRequest(NamedTuple):
    """A request to stop."""

    verdict: str
    signals: list[int]  # that the launcher has received, in order
    written: float  # when the file `stop` was, by the file server's clock
    due: float  # when all ranks have seen it, and send themselves the signal
    left: str  # says which rank has ended its program, if one has


class RequestReader:
    """One rank's view of the request. `period`: the seconds between a node's frequent polls."""

    def __init__(self, run_dir: str, rank: int, period: float) -> None:
        self._run_dir, self._rank, self._period = run_dir, rank, period
        self._directory = node_state.page_directory(node_state.token_of(run_dir))
        path = os.path.join(self._directory, f"request-{launch.launch_name()}")
        self._lease = node_state.Lease(path, self._rank, LEASE_SECONDS)
        self._polled = time.monotonic()

    def read(self, watch: Any = None) -> StopRequest | None:
        """Return the request, if any. `watch`: a watchdog that can wake all nodes of the job."""
        holder, stored = self._lease.read()
        known = StopRequest(*stored) if stored else None
        is_woken = watch is not None and watch.monitor.woken
        another_rank_polls = holder not in (None, self._rank)
        if another_rank_polls and not is_woken:
            return known
        self._lease.renew(known)  # first, as the file server may be slow

        now = time.monotonic()
        if is_woken:
            watch.monitor.woken = False
        elif not self._is_poll_due(watch, known, now):
            return known
        self._polled = now
        request = self._poll(known, delay=WAKE_SECONDS if watch else 0.0)
        self._lease.renew(request)

        is_new = request is not None and known is None
        if is_new and watch is not None and not is_woken:
            watch.wake_nodes()
        return request

    def release(self) -> None:
        """Let another rank of the node poll."""
        self._lease.release()

    def remove(self) -> None:
        """Release, and remove the node's directory if nothing else is in it."""
        self.release()
        with contextlib.suppress(OSError):
            os.rmdir(self._directory)

    def _is_poll_due(self, watch: Any, known: StopRequest | None, now: float) -> bool:
        """A node polls once a period, unless it can wait for the first node to wake it."""
        expects_waking = watch is not None and watch.monitor.node != 0 and known is None
        if expects_waking:
            return self._has_turn(watch, now)
        return now - self._polled >= self._period

    def _has_turn(self, watch: Any, now: float) -> bool:
        """Return whether this node's turn has come since its last poll: each node has a second."""
        node, others = watch.monitor.node, watch.monitor.nodes - 1
        return bool((now - node) // others > (self._polled - node) // others)

    def _poll(self, before: StopRequest | None, delay: float) -> StopRequest | None:
        asked = outcome.asked(self._run_dir)
        if asked is None:
            return None
        signals = outcome.signals(self._run_dir)
        now = time.time()
        try:
            written = os.stat(os.path.join(self._run_dir, "stop")).st_mtime
        except OSError:
            written = now
        # Handlers call collectives (Lightning's do), so all ranks must get the signal at one
        # moment. The file server's clock may be ahead or behind.
        due = max(min(written, now) + delay + 2 * self._period + TICK, now + 1.5 * TICK)
        if before is not None and (before.signals, before.written) == (signals, written):
            due = before.due
        left = outcome.noted(self._run_dir, outcome.LEFT)
        return StopRequest(asked.verdict, signals, written, due, left)
