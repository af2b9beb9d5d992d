"""Ranks that wait for each other for ever: found from their status pages, and put into words. Pure.

One has come to the end of its program, or waits in another call, while the others train: no
deadline need pass to know that nobody will go on. It is the odd one out that is told, and ends.

A page says which call the rank waits for, as (lane, place), and how many calls of each lane it has
made, with the last ones. A rank waits for those that have not made its call, or another one in its
place. It stands still if all of these do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from mpitrain.errors import Disagreement
from mpitrain.executors.watchdog.place import END

Pages = Mapping[int, Mapping[str, Any]]
GRACE = 10.0  # seconds
EVEN = "divide the data with mpitrain.Sampler, or train within `with optimizer.join():`"
TRAINING = ("loss.", "autograd.", "optimizer.")  # calls of a training step begin so


def standing(pages: Pages, size: int) -> dict[int, list[int]]:
    """Return {rank: the ranks it waits for} of all that wait for each other, {} if none do.

    size: of the job. Only if every rank can be heard of: one that cannot may be on its way.
    """
    if len(pages) < size:
        return {}
    waits = {rank: missing for rank in sorted(pages) if (missing := _missing(pages, rank))}
    while True:
        going = [rank for rank, missing in waits.items() if not waits.keys() >= set(missing)]
        if not going:
            return waits
        for rank in going:
            del waits[rank]


def _missing(pages: Pages, me: int) -> list[int]:
    """Return the ranks that have not made the call that `me` waits for, or another one instead."""
    if not pages[me].get("awaits"):
        return []
    name, place = pages[me]["awaits"]
    lanes = {
        rank: lane for rank, page in pages.items() for lane in page["lanes"] if lane["name"] == name
    }
    calls = {rank: lane["last"].get(str(place)) for rank, lane in lanes.items()}
    return [
        rank
        for rank, lane in lanes.items()
        if rank != me
        and (
            lane["calls"] <= place
            or None not in (calls[rank], calls.get(me))
            and calls[rank] != calls[me]
        )
    ]


def state(pages: Pages, stuck: Mapping[int, list[int]]) -> list[Any]:
    """Return what stays the same as long as these ranks stand still."""
    return [
        (rank, pages[rank]["awaits"], [entry["calls"] for entry in pages[rank]["lanes"]])
        for rank in sorted(stuck)
    ]


def odd_one(pages: Pages, stuck: Mapping[int, list[int]]) -> int:
    """Return the rank that is out of step: the same on every rank.

    One whose program has ended, else one that waits where the fewest do, and does not train.
    """
    calls = {rank: pages[rank]["call"] for rank in stuck}
    alike = Counter((calls[rank], *pages[rank]["awaits"]) for rank in stuck)
    return min(
        stuck,
        key=lambda rank: (
            calls[rank] != END,
            alike[(calls[rank], *pages[rank]["awaits"])],
            calls[rank].startswith(TRAINING),
            rank,
        ),
    )


def error(pages: Pages, stuck: Mapping[int, list[int]], me: int) -> Disagreement:
    """Return what the rank `me` is to be told."""
    other = next((rank for rank in stuck[me] if pages[rank]["call"] != END), stuck[me][0])
    ended, trains = (pages[me]["call"] == END, pages[other]["call"].startswith(TRAINING))
    steps = pages[me].get("step")
    mine = f"this rank waits in {where(pages[me])}"
    if ended:
        mine = "this rank has ended its program" + (f" after {steps} steps" if steps else "")
    doing = "still trains, in" if trains else "waits in"
    remedy = "every rank must make the same calls in the same order"
    if ended and trains:
        remedy = f"every rank must make the same number of steps: {EVEN}"
    elif trains != pages[me]["call"].startswith(TRAINING):
        remedy += f", none below `if comm.rank == 0:`; if some have fewer batches, {EVEN}"
    return Disagreement(f"{mine}, and rank {other} {doing} {where(pages[other])}; {remedy}")


def where(page: Mapping[str, Any]) -> str:
    """Return the call that a page's rank is in, and the place in its program."""
    call = page.get("call") or "a call"
    return f"{call} at {page['at']}" if page.get("at") else str(call)


class Standstill:
    """Tells a rank that it will wait for ever. me: the rank; size: of the job.

    The odd one out is told once nothing has changed between two pages of every rank that stands
    still; the others only if that one has not ended GRACE seconds later.
    """

    def __init__(self, me: int, size: int) -> None:
        self._me, self._size = me, size
        self._waits: tuple[str, int] | None = None
        self._looks = 0
        self._state: list[Any] = []
        self._written: dict[int, float] = {}
        self._since = 0.0

    def looks(self, awaited: Any) -> int:
        """Return how often this has been asked since the program began to wait for `awaited`.

        awaited: a Work, or None if it does not wait.
        """
        waits = awaited and (awaited.lane.name, awaited.place)
        self._looks = self._looks + 1 if awaited and waits == self._waits else 0
        self._waits = waits
        return self._looks

    def look(self, pages: Pages, now: float) -> Disagreement | None:
        """Return what is to be told, None for nothing. now: seconds of any one clock."""
        stuck = standing(pages, self._size)
        found = state(pages, stuck) if self._me in stuck else []
        if not found or found != self._state:
            self._state, self._since = found, now
            self._written = {rank: page["time"] for rank, page in pages.items()}
            return None
        anew = all(pages[rank]["time"] > self._written[rank] for rank in stuck)
        mine = odd_one(pages, stuck) == self._me or now - self._since > GRACE
        return error(pages, stuck, self._me) if anew and mine else None
