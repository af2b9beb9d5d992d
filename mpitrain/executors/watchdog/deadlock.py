"""Detects a deadlock from the ranks' status pages, without waiting for the timeout.

A page names the call that its rank waits for, as (channel, sequence number), and the latest calls
on each channel. A rank waits for the ranks that have not made that call, or made a different one.
It is deadlocked if they all are. The error is raised on the rank that is out of step.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from mpitrain.errors import Disagreement
from mpitrain.executors.engine.lane import Work
from mpitrain.executors.watchdog.place import END

Pages = Mapping[int, Mapping[str, Any]]
WaitsFor = dict[int, list[int]]  # rank: the ranks that it waits for
GRACE = 10.0  # seconds
UNEVEN_HINT = "divide the data with mpitrain.Sampler, or train within `with optimizer.join():`"
TRAINING_CALLS = ("loss.", "autograd.", "optimizer.")


def find_deadlock(pages: Pages, size: int) -> WaitsFor:
    """Return the deadlocked ranks; none if a page is missing, since that rank may still come."""
    if len(pages) < size:
        return {}
    waits = {rank: peers for rank in sorted(pages) if (peers := _awaited_ranks(pages, rank))}
    while live := [rank for rank, peers in waits.items() if not waits.keys() >= set(peers)]:
        for rank in live:
            del waits[rank]
    return waits


def _awaited_ranks(pages: Pages, me: int) -> list[int]:
    if not pages[me].get("awaits"):
        return []
    name, number = pages[me]["awaits"]
    logs = {rank: log for rank in pages for log in pages[rank]["lanes"] if log["name"] == name}
    calls = {rank: log["last"].get(str(number)) for rank, log in logs.items()}

    def differs(rank: int) -> bool:
        return None not in (calls[rank], calls.get(me)) and calls[rank] != calls[me]

    return [
        rank for rank in logs if rank != me and (logs[rank]["calls"] <= number or differs(rank))
    ]


def fingerprint(pages: Pages, stuck: WaitsFor) -> list[object]:
    """Return a value that changes when one of the ranks makes progress."""
    counts = {rank: [log["calls"] for log in pages[rank]["lanes"]] for rank in stuck}
    return [(rank, pages[rank]["awaits"], counts[rank]) for rank in sorted(stuck)]


def find_culprit(pages: Pages, stuck: WaitsFor) -> int:
    """Return the rank that has exited, or else one in the rarest call, preferably not training."""
    waits = {rank: (pages[rank]["call"], *pages[rank]["awaits"]) for rank in stuck}
    counts = Counter(waits.values())

    def order(rank: int) -> tuple[int, ...]:
        call = pages[rank]["call"]
        return call != END, counts[waits[rank]], call.startswith(TRAINING_CALLS), rank

    return min(stuck, key=order)


def make_error(pages: Pages, stuck: WaitsFor, me: int) -> Disagreement:
    other = next((rank for rank in stuck[me] if pages[rank]["call"] != END), stuck[me][0])
    ended, trains = pages[me]["call"] == END, pages[other]["call"].startswith(TRAINING_CALLS)
    steps = pages[me].get("step")
    mine = f"this rank waits in {describe_call(pages[me])}"
    if ended:
        mine = "this rank has ended its program" + (f" after {steps} steps" if steps else "")
    doing = "still trains, in" if trains else "waits in"
    hint = "every rank must make the same calls in the same order"
    if ended and trains:
        hint = f"every rank must make the same number of steps: {UNEVEN_HINT}"
    elif trains != pages[me]["call"].startswith(TRAINING_CALLS):
        hint += f", none below `if comm.rank == 0:`; if some have fewer batches, {UNEVEN_HINT}"
    return Disagreement(f"{mine}, and rank {other} {doing} {describe_call(pages[other])}; {hint}")


def describe_call(page: Mapping[str, Any]) -> str:
    call = page.get("call") or "a call"
    return f"{call} at {page['at']}" if page.get("at") else str(call)


class DeadlockDetector:
    """Reports a deadlock once every rank in it has rewritten its page without making progress.

    The culprit reports at once; the others only if it has not exited GRACE seconds later.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank, self._size = rank, size
        self._awaited: tuple[str, int] | None = None
        self._polls, self._since = 0, 0.0
        self._fingerprint: list[object] = []
        self._page_times: dict[int, float] = {}

    def count_polls(self, work: Work | None) -> int:
        """Return how often this was called before during the current wait for `work`."""
        awaited = (work.lane.name, work.place) if work else None
        self._polls = self._polls + 1 if work and awaited == self._awaited else 0
        self._awaited = awaited
        return self._polls

    def check(self, pages: Pages, now: float) -> Disagreement | None:
        stuck = find_deadlock(pages, self._size)
        current = fingerprint(pages, stuck) if self._rank in stuck else []
        if not current or current != self._fingerprint:
            self._fingerprint, self._since = current, now
            self._page_times = {rank: page["time"] for rank, page in pages.items()}
            return None
        rewritten = all(pages[rank]["time"] > self._page_times[rank] for rank in stuck)
        due = find_culprit(pages, stuck) == self._rank or now - self._since > GRACE
        return make_error(pages, stuck, self._rank) if rewritten and due else None
