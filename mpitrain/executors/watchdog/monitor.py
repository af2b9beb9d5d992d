"""Brings the status pages of a stalled job to one rank, and its report back to all.

    rank --page--> node's leader --copy--> analysing rank --report--> leaders --> ranks
          /dev/shm               run directory, or MPI                    /dev/shm

A rank is stalled while it makes no progress, whether it waits or is waited for. One stalled rank of
each node holds a `Lease` and leads. It sends a copy of the node's pages whenever their state
changes, and otherwise with back-off. Node 0 analyses. If no report comes, the next nodes take over,
twice as many every TAKEOVER seconds, and yield again to a report from a lower node.

Copies and reports go through the run directory if all nodes see it, else through MPI if that
allows threads. With neither, each node analyses its own pages.

While they train, nodes take turns to send their copy, one every COPY_EVERY / 2 seconds, and nothing
is read. It is for `mpitrain jobs`, and shows nodes that wait for this one that it is alive.
"""

import json
import math
import os
import time
from collections.abc import Sequence
from typing import Any

from mpitrain.executors.watchdog import copies, status
from mpitrain.executors.watchdog.analysis import Analyser, Report
from mpitrain.executors.watchdog.copies import REPORT, REQUEST, Copy, SharedFiles
from mpitrain.executors.watchdog.layout import Layout
from mpitrain.executors.watchdog.remote_status import (
    MAX_PEERS,
    REPLY_TAG,
    REQUEST_TAG,
    STANDBY_TAG,
    WAKE_TAG,
    RemoteStatus,
)
from mpitrain.utils.node_state import Lease

COPY_EVERY = 5.0  # seconds between a node's copies in training, on up to two nodes
MAX_BACKOFF = 30.0  # seconds between a stalled node's copies
TAKEOVER = 4  # seconds of silence after which a leader or the analysing node is replaced


class Backoff:
    """Is due at intervals of half the time since the last reset, up to `longest` seconds."""

    def __init__(self, longest: float) -> None:
        self._longest = longest
        self.interval = self._reset_at = self._next = 0.0

    def reset(self, now: float) -> None:
        self._reset_at = self._next = now

    def is_due(self, now: float) -> bool:
        if now < self._next:
            return False
        self.interval = min(self._longest, (now - self._reset_at) / 2)
        self._next = now + self.interval
        return True


class Monitor:
    """One rank's part in the exchange. The watchdog's thread calls `tick` once a second."""

    def __init__(
        self,
        rank: int,
        layout: Layout,
        directory: str,
        run: str,
        run_dir: str = "",
        remote: RemoteStatus | None = None,
    ) -> None:
        self.report: Report | None = None  # while stalled; "time" is that of this node's copy in it
        self.node, self.nodes = layout.node, len(layout.ranks)
        self.connected = self.nodes > 1 and (layout.shared or remote is not None)
        self.woken = False  # another node has seen a request to stop
        self._rank, self._layout, self._directory, self._run = rank, layout, directory, run
        self._files = SharedFiles(run_dir) if run_dir else None
        self._shared = self._files if layout.shared and self.nodes > 1 else None
        self._remote = remote
        self._lease = Lease(os.path.join(directory, f"leader-{run}-{self.node}"), rank, TAKEOVER)
        self._analyser = Analyser(sum(map(len, layout.ranks)), self.nodes)
        self._period = COPY_EVERY * max(1, self.nodes / 2)
        self._next_copy = 0.0
        self._sent_announcement = False  # in a copy outside a stall; the next tick replaces it
        self._backoff = Backoff(min(MAX_BACKOFF, self._period))
        # As the leader:
        self._copy: Copy | None = None  # the latest; None while this rank does not lead
        self._state: list[Any] = []  # of the pages in it
        self._unanswered: float | None = None  # the time of a change that no report has covered
        self._expected = math.inf  # by when the next report is due
        self._missed: float | None = None  # since when one is overdue
        self._source = 0  # the node that the last report came from
        self._report_id: Any = None  # of that report
        self._request: Any = None  # the file REQUEST, as last read
        # As the rank that analyses through MPI:
        self._received: dict[int, Copy] = {}  # by node
        self._askers: dict[int, int] = {}  # node: the rank that awaits a reply
        self._analysed = -math.inf

    def tick(self, stalled: bool) -> None:
        """Do what is due. `stalled`: whether this rank is."""
        now = time.monotonic()
        if self._remote is not None:
            self._receive(self._remote, now)
        if stalled:
            holder, stored = self._lease.read()
            if holder in (None, self._rank):
                self._lead(now)
            else:
                self.report, self._copy = stored, None
            return
        self.report = None
        if self._copy is not None:
            self._copy = None
            self._lease.release()
            self._send_progress(now)
        elif self._sent_announcement:
            self._send_progress(now)
        elif self._rank == self._layout.ranks[self.node][0] and now >= self._next_copy:
            turn = 1.0 if self._next_copy else (self.node + 1) / self.nodes
            self._next_copy = now + turn * self._period
            self._send_progress(now)

    def wake_nodes(self) -> None:
        """Set `woken` on the first rank of every other node."""
        for node, ranks in enumerate(self._layout.ranks):
            if self._remote is not None and node != self.node:
                self._remote.send(ranks[0], WAKE_TAG, b"")

    def close(self) -> None:
        self._lease.release()

    def _send_progress(self, now: float) -> None:
        """Send a copy outside a stall, unless another rank leads."""
        self._sent_announcement = False
        if (self._files is not None or self.connected) and self._lease.read()[0] is None:
            pages = self._read_pages()
            self._sent_announcement = any(page["busy"] and not page["fate"] for page in pages)
            self._send(self._make_copy(pages, self._period, False), now)

    def _lead(self, now: float) -> None:
        if self._copy is None:
            self._state, self._unanswered, self._missed = [], None, None
            self._lease.renew(self.report)  # before the slow part
        began = time.time()
        pages = self._read_pages()
        state = [
            (page["rank"], page["busy"], page["fate"], page.get("stalled"), page.get("asked"))
            for page in pages
        ]
        changed, self._state = state != self._state, state
        if changed:
            self._unanswered = self._unanswered or began
        if changed or self._is_requested():
            self._backoff.reset(now)
        due = self._backoff.is_due(now)
        if due:
            self._copy = self._make_copy(pages, self._backoff.interval, True)._replace(time=began)
            self._send(self._copy, now)
        if self._shared is not None:
            self._exchange_files(self._shared, now, changed, due)
        elif due and self._copy is not None and not self.connected:
            self._accept(self._analyse([self._copy], self._backoff.interval), now)
        self._lease.renew(self.report)

    def _read_pages(self) -> list[dict[str, Any]]:
        ranks = self._layout.ranks[self.node]
        pages = (status.read_page(status.page_path(self._directory, rank)) for rank in ranks)
        return [
            {**page, "fate": status.fate(page)}
            for page in pages
            if page is not None and page.get("run") == self._run
        ]

    def _make_copy(self, pages: list[dict[str, Any]], interval: float, stalled: bool) -> Copy:
        now = time.time()
        for page in pages:
            if not status.is_overdue(page, now):
                page["interval"] = interval + 1  # the copy is made at the next tick after it
        return Copy(self._run, self.node, now, interval, stalled, pages)

    def _send(self, copy: Copy, now: float) -> None:
        if self._files is not None:
            self._files.write_copy(copy)
        if self._remote is not None and self._shared is None:
            overdue = self._overdue(now) if copy.stalled else 0.0
            count = max(self._source + 1, int(2 ** min(overdue // TAKEOVER, 16)))
            data = copies.encode(copy)
            # One more node keeps the copy, so that it has those of all nodes if it takes over.
            for node, ranks in enumerate(self._layout.ranks[: min(count + 1, MAX_PEERS)]):
                # A program's slow work, which may hold the GIL, is mostly done by first ranks.
                self._remote.send(ranks[-1], REQUEST_TAG if node < count else STANDBY_TAG, data)

    def _overdue(self, now: float) -> float:
        """Return for how many seconds a report is known to be overdue."""
        if self._missed is None and (self._unanswered or now > self._expected):
            self._missed = now
        return 0.0 if self._missed is None else now - self._missed

    def _accept(self, report: Report | None, now: float) -> None:
        """Keep this node's part of `report`, if it is a new one."""
        if report is None or self._copy is None or report.get("id") in (None, self._report_id):
            return
        self._report_id = report["id"]
        copied = report["copies"].get(str(self.node), 0.0)
        if copied < (self._unanswered or 0.0):
            return
        self._source, self._unanswered, self._missed = report["id"][0], None, None
        self._expected = now + report["interval"] + TAKEOVER
        names = {wait[0] for page in self._copy.pages for wait in page.get("stalled", ())}
        waits = {name: report["waits"][name] for name in names & report["waits"].keys()}
        self.report = {**report, "waits": waits, "copies": None, "time": copied}

    def _analyse(self, latest: Sequence[Copy], interval: float) -> Report:
        return {
            **self._analyser.analyse(latest),
            "run": self._run,
            "id": [self.node, time.time()],
            "interval": interval,  # seconds until the next report
            "copies": {str(copy.node): copy.time for copy in latest},
        }

    def _is_requested(self) -> bool:
        """Return whether this node analyses, and another has asked for a new report."""
        if self._shared is None or self._source != self.node:
            return False
        before, self._request = self._request, self._shared.read(REQUEST, self._run)
        return self._request != before

    def _exchange_files(self, files: SharedFiles, now: float, changed: bool, due: bool) -> None:
        if changed and self._source != self.node:
            files.write(REQUEST, {"run": self._run, "id": [self.node, time.time()]})
        delay = TAKEOVER * math.log2(self.node + 1)
        if not (due or (self._missed is not None and now - self._missed >= delay)):
            return
        if self.node:
            report = files.read(REPORT, self._run)
            if self._source != self.node or (report and report["id"][0] < self.node):
                self._accept(report, now)
        if self._source == self.node or self._overdue(now) >= delay:
            latest = [copy for copy in files.read_copies() if copy.run == self._run]
            report = self._analyse(latest, self._backoff.interval)
            files.write(REPORT, report)
            self._accept(report, now)
            self._source, self._missed = self.node, None

    def _receive(self, remote: RemoteStatus, now: float) -> None:
        parsed: dict[bytes, Any] = {}
        for peer, tag, data in remote.poll():
            if tag == WAKE_TAG:
                self.woken = True
            elif tag == REPLY_TAG:
                report = json.loads(data)
                # Only the lowest node that replies gets the copies of all.
                if report["id"][0] <= self._source or self._overdue(now) >= TAKEOVER:
                    self._accept(report, now)
            else:
                copy = copies.decode(data, parsed)
                self._received[copy.node] = copy
                if copy.stalled and tag == REQUEST_TAG:
                    self._askers[copy.node] = peer
        intervals = [self._received[node].interval for node in self._askers]
        if intervals and now - self._analysed >= min(intervals) / 2:
            self._analysed, askers, self._askers = now, self._askers, {}
            report = self._analyse(list(self._received.values()), 0.0)
            for node, peer in askers.items():
                copy = self._received[node]
                reply = {**report, "interval": 2 * copy.interval, "copies": {node: copy.time}}
                remote.send(peer, REPLY_TAG, json.dumps(reply).encode())
