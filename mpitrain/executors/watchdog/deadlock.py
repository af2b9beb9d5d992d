"""Detects a deadlock from the ranks' status pages, without waiting for the timeout.

A page names the call that its rank waits for, as (channel, sequence number), and the latest calls
on each channel. A rank waits for the ranks that have not made that call, or made a different one.
It is deadlocked if they all are. The error is raised on the rank that is out of step.

A rank in which another thread "runs" may yet make any call. It is deadlocked only if it has "ended"
its program, or waits for a rank that has.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from typing import Any

from mpitrain.errors import Disagreement
from mpitrain.executors.watchdog.place import END, SAVE_STATE

Pages = Mapping[int, Mapping[str, Any]]
GRACE = 10.0  # seconds that the culprit has to end the job, before the other ranks raise
UNEVEN_HINT = "divide the data with mpitrain.Sampler, or train within `with optimizer.join():`"
UNFINISHED_HINT = (
    "has not finished its backward: if an exception interrupted that, call optimizer.zero_grad() "
    "before any other collective"
)
TRAINING_CALLS = ("loss.", "autograd.", "optimizer.")


class _Channel:
    """The ranks that wait on one channel, grouped by call: a group waits for the same ranks."""

    def __init__(self) -> None:
        self.logs: dict[int, Mapping[str, Any]] = {}  # of all its ranks
        self.waiting: dict[str, dict[str | None, list[int]]] = defaultdict(dict)  # by number, call
        self.limit = math.inf  # the fewest calls of a rank that has ended
        self._numbers: list[int] = []  # of `waiting`, ascending

    def add(self, rank: int, number: int) -> None:
        call = self.logs[rank]["last"].get(str(number))
        self.waiting[str(number)].setdefault(call, []).append(rank)

    def release_unblocked(self) -> list[int]:
        """Remove and return the ranks whose call all ranks have made, and made alike."""
        self._numbers = sorted(map(int, self.waiting))
        made_by_all = min(log["calls"] for log in self.logs.values())
        calls: dict[str, set[str]] = defaultdict(set)  # what the ranks have called, by number
        for log in self.logs.values():
            for number in self.waiting.keys() & log["last"].keys():
                calls[number].add(log["last"][number])
        released = []
        for number, groups in self.waiting.items():
            if int(number) >= made_by_all:
                continue
            for call in list(groups):
                if call is None or len(calls[number]) < 2:
                    released += groups.pop(call)
        return released

    def release_waiting_for(self, rank: int) -> list[int]:
        """Remove and return the ranks whose call `rank` has not made, or has made differently."""
        log = self.logs[rank]
        released = []
        while self._numbers and self._numbers[-1] >= log["calls"]:
            for group in self.waiting.pop(str(self._numbers.pop())).values():
                released += group
        if not self.waiting:
            return released
        for number in self.waiting.keys() & log["last"].keys():
            groups = self.waiting[number]
            for call in groups.keys() - {None, log["last"][number]}:
                released += groups.pop(call)
        return released


def find_deadlock(pages: Pages, size: int) -> set[int]:
    """Return the deadlocked ranks; none if a page is missing, since that rank may still come.

    Starting from the ranks that wait for nobody, it releases those that wait for a released rank.
    Each rank is released at most once, so the time is linear.
    """
    if len(pages) < size:
        return set()
    channels = _read_awaited_channels(pages)
    stuck = _enter_waiting_ranks(pages, channels)
    channels = {name: channel for name, channel in channels.items() if channel.waiting}
    for channel in channels.values():
        stuck.difference_update(channel.release_unblocked())
    live = [rank for rank in pages if rank not in stuck]
    while live and stuck:
        rank = live.pop()
        for log in pages[rank]["lanes"]:
            if log["name"] in channels:
                released = channels[log["name"]].release_waiting_for(rank)
                stuck.difference_update(released)
                live += released
    return stuck


def _read_awaited_channels(pages: Pages) -> dict[str, _Channel]:
    """Return the channels that some rank waits on, by name, with the logs of all their ranks."""
    names = {page["awaits"][0] for page in pages.values() if page.get("awaits")}
    channels = {name: _Channel() for name in names}
    for rank, page in pages.items():
        for log in page["lanes"]:
            channel = channels.get(log["name"])
            if channel is None:
                continue
            channel.logs[rank] = log
            if page.get("ended"):
                channel.limit = min(channel.limit, log["calls"])
    return channels


def _enter_waiting_ranks(pages: Pages, channels: Mapping[str, _Channel]) -> set[int]:
    """Add each rank that may be deadlocked to the channel that it waits on; return those ranks."""
    waiting = set()
    for rank, page in pages.items():
        name, number = page.get("awaits") or ("", 0)
        channel = channels.get(name)
        if channel is None or rank not in channel.logs:
            continue
        may_make_any_call = page.get("runs") and not page.get("ended")
        waits_for_ended_rank = number >= channel.limit
        if waits_for_ended_rank or not may_make_any_call:
            channel.add(rank, number)
            waiting.add(rank)
    return waiting


def _awaited_ranks(pages: Pages, me: int) -> list[int]:
    name, number = pages[me]["awaits"]
    logs = {rank: log for rank in pages for log in pages[rank]["lanes"] if log["name"] == name}
    calls = {rank: log["last"].get(str(number)) for rank, log in logs.items()}

    def differs(rank: int) -> bool:
        return None not in (calls[rank], calls.get(me)) and calls[rank] != calls[me]

    return [
        rank for rank in logs if rank != me and (logs[rank]["calls"] <= number or differs(rank))
    ]


def fingerprint(pages: Pages, stuck: Collection[int]) -> list[object]:
    """Return a value that changes when one of the ranks makes progress."""
    value: list[object] = []  # flat, because a list per rank would start the garbage collector
    for rank in sorted(stuck):
        value += [rank, *pages[rank]["awaits"], *(log["calls"] for log in pages[rank]["lanes"])]
    return value


def find_culprit(pages: Pages, stuck: Collection[int]) -> int:
    """Return the rank that has exited, or else one in the rarest call, preferably not training."""
    waits = {rank: (pages[rank]["call"], *pages[rank]["awaits"]) for rank in stuck}
    counts = Counter(waits.values())

    def order(rank: int) -> tuple[int, ...]:
        call = pages[rank]["call"]
        return call != END, counts[waits[rank]], call.startswith(TRAINING_CALLS), rank

    return min(stuck, key=order)


def make_error(pages: Pages, me: int) -> Disagreement:
    awaited = _awaited_ranks(pages, me)
    other = next((rank for rank in awaited if pages[rank]["call"] != END), awaited[0])
    ended, trains = pages[me]["call"] == END, pages[other]["call"].startswith(TRAINING_CALLS)
    steps = pages[me].get("step")
    mine = f"this rank waits in {describe_call(pages[me])}"
    if ended:
        mine = "this rank has ended its program" + (f" after {steps} steps" if steps else "")
    doing = "still trains, in" if trains else "waits in"
    hint = "every rank must make the same calls in the same order"
    if SAVE_STATE in (pages[me]["call"], pages[other]["call"]):
        hint = "all ranks must call save_state(), so remove the test of is_main_process before it"
    elif ended and trains:
        hint = f"every rank must make the same number of steps: {UNEVEN_HINT}"
    elif trains != pages[me]["call"].startswith(TRAINING_CALLS):
        hint += f", none below `if comm.rank == 0:`; if some have fewer batches, {UNEVEN_HINT}"
    if pages[other].get("step") is None:  # no DistributedOptimizer has counted any
        hint = hint.replace("train within", "train within DDP's join() or")
    for rank in me, other:
        if pages[rank].get("in_backward") and not pages[rank]["call"].startswith(TRAINING_CALLS):
            hint = f"rank {rank} {UNFINISHED_HINT}"
    return Disagreement(f"{mine}, and rank {other} {doing} {describe_call(pages[other])}; {hint}")


def describe_call(page: Mapping[str, Any]) -> str:
    call = page.get("call") or "a call"
    return f"{call} at {page['at']}" if page.get("at") else str(call)


class DeadlockDetector:
    """Reports a deadlock once every rank in it has rewritten its page without making progress."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._fingerprint: list[object] = []
        self._page_times: dict[int, float] = {}

    def check(self, pages: Pages) -> dict[str, Any] | None:
        """Return the "culprit", its "message", and the calls that never end, as "waits"."""
        stuck = find_deadlock(pages, self._size)
        current = fingerprint(pages, stuck)
        if not current or current != self._fingerprint:
            self._fingerprint = current
            self._page_times = {rank: pages[rank]["time"] for rank in stuck}
            return None
        if any(pages[rank]["time"] <= self._page_times[rank] for rank in stuck):
            return None
        culprit = find_culprit(pages, stuck)
        waits = sorted({tuple(pages[rank]["awaits"]) for rank in stuck})
        message = str(make_error(pages, culprit))
        return {"culprit": culprit, "message": message, "waits": list(map(list, waits))}
