"""Analyses a stall from the pages of all ranks, in time linear in their number.

The result is a report, a dict of JSON values whose size does not grow with the ranks that wait:

    waits      {channel: {sequence number: finding}}; see `Analyser.explain`
    deadlock   None, or {"culprit": rank, "message": its error, "waits": [[channel, number], ...]}
    complete   whether all nodes had noticed the stall, so that their pages are current
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from mpitrain.executors.watchdog import blame
from mpitrain.executors.watchdog.copies import Copy
from mpitrain.executors.watchdog.deadlock import DeadlockDetector, Pages
from mpitrain.executors.watchdog.status import fate, is_overdue
from mpitrain.utils import run_clock

Finding = dict[str, Any]
Report = dict[str, Any]
MUTE = 120.0  # seconds without a new page, after which a rank's announcement does not count
MAX_WAITS = 8  # per channel. A rank that has not made the earliest calls has made no later one.
UNORDERED = -1  # the sequence number of all point-to-point calls, which differ between ranks


def find_wait(report: Report, channel: str, number: int) -> Finding | None:
    """Return the finding for a call, else that for the latest one before it on its channel."""
    findings = report["waits"].get(channel, {})
    earlier = [each for each in findings if int(each) <= number]
    return findings[max(earlier, key=int)] if earlier else None


class Analyser:
    """Remembers, between analyses, the deadlock that it suspects and whose pages still change."""

    def __init__(self, size: int, nodes: int = 1) -> None:
        self._size, self._nodes = size, nodes
        self._detector = DeadlockDetector(size)
        self._changed: dict[int, tuple[float, float]] = {}  # rank: its page's time, first seen at

    def analyse(self, copies: Sequence[Copy]) -> Report:
        """Return the report for the latest copy of each node."""
        found = {
            page["rank"]: page if copy.stalled else {**page, "interval": 0, "next": copy.interval}
            for copy in copies
            for page in copy.pages
        }
        pages = {rank: found[rank] for rank in range(self._size) if rank in found}
        # Only a page's own node can tell whether it is current: the clocks of nodes may differ.
        current = [
            page
            for copy in copies
            for page in copy.pages
            if copy.stalled and not fate(page) and not is_overdue(page, copy.time)
        ]
        return {
            "waits": self._explain_all(pages, current),
            "deadlock": self._detector.check(pages),
            "complete": sum(copy.stalled for copy in copies) == self._nodes,
        }

    def explain(self, pages: Pages, work: Any, me: int, describe_me: bool = False) -> Finding:
        """Return the finding for `work`, which rank `me` waits for.

        Its keys: "rank", which is `me`; "different", the error if the ranks' calls differ;
        "others" and "lost", text on the missing and the dead ranks; "alive", whether a missing rank
        runs and does not wait itself; "busy", whether such a rank has made an announcement.
        """
        now = time.time()
        reader = None if describe_me else me
        missing = blame.absent(pages, work, me)
        lost = blame.lost(pages, work, reader, now)
        alive = [
            pages[rank]
            for rank in missing
            if rank in pages and not pages[rank]["waits"] and self._is_alive(pages[rank])
        ]
        return {
            "rank": me,
            "different": str(blame.different(pages, work, me) or ""),
            "others": blame.others(pages, work, reader, now, missing, lost),
            "lost": lost,
            "alive": bool(alive),
            "busy": any(page["busy"] for page in alive),
        }

    def _explain_all(
        self, pages: Pages, current: Sequence[Mapping[str, Any]]
    ) -> dict[str, dict[str, Finding]]:
        members: dict[str, list[int]] = defaultdict(list)
        waits: dict[str, dict[int, tuple[int, str, int]]] = defaultdict(dict)
        now = time.time()
        for rank, page in pages.items():
            for lane in page["lanes"]:
                members[lane["name"]].append(rank)
        for page in sorted(current, key=lambda page: (is_overdue(page, now), page["rank"])):
            for name, number, call, size in page.get("stalled", ()):
                waits[name].setdefault(number, (page["rank"], call, size))
        silent = [r for r in range(self._size) if r not in pages or is_overdue(pages[r], now)]
        findings: dict[str, dict[str, Finding]] = defaultdict(dict)
        for name, numbers in waits.items():
            for number in sorted(numbers)[:MAX_WAITS]:
                me, call, size = numbers[number]
                ranks: Sequence[int] = range(size) if size == self._size else members[name]
                if len(ranks) < size:  # the rest of the group is among the silent ranks
                    ranks = sorted({*ranks, *silent})
                lane = SimpleNamespace(name=name, ranks=ranks, alike=number != UNORDERED)
                work = SimpleNamespace(lane=lane, place=number, call=call)
                group = {rank: pages[rank] for rank in ranks if rank in pages}
                findings[name][str(number)] = self.explain(group, work, me, describe_me=True)
        return findings

    def _is_alive(self, page: Mapping[str, Any]) -> bool:
        now = run_clock.now()
        written, since = self._changed.get(page["rank"], (None, now))
        if written != page["time"]:  # another node's clock: only that it moves counts
            since = now
        self._changed[page["rank"]] = page["time"], since
        # A node that makes progress waits for its turn to send, which takes minutes on many nodes.
        return not fate(page) and now - since < MUTE + page.get("next", 0)
