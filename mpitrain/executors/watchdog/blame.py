"""From status pages to words: who has not arrived, whose process is gone, whose call differs.

Functions of pages (`status`) and of the Work that is waited for; `analysis` calls them.
"""

from collections import Counter

from mpitrain.errors import Disagreement, Timeout
from mpitrain.executors.watchdog.deadlock import describe_call
from mpitrain.executors.watchdog.status import describe, fate

ENOUGH = 1500  # characters: then the other ranks are not described any more
MAX_LOST = 16  # ranks without a running process that are described


def absent(pages, work, me):
    """Return the ranks of the lane that have not made the call of `work`, as far as known."""
    return [rank for rank in work.lane.ranks if rank != me and work.lane.alike
            and _calls(pages.get(rank), work.lane.name) <= work.place]


def timeout(finding, text, seconds):
    """Return the error for a wait that has not ended after `seconds`. text: what it was doing."""
    if finding["different"]:
        return Disagreement(finding["different"])
    return Timeout(f"{text}: not ended after {seconds:g} s{finding['others']}")


def different(pages, work, me):
    """Return a Disagreement naming last the rank whose call in this place is the odd one."""
    calls, place = {me: work.call}, str(work.place)
    for rank, page in pages.items() if work.lane.alike else ():
        for entry in page.get("lanes", ()):
            call = entry["name"] == work.lane.name and entry["last"].get(place)
            if call and rank != me:
                calls[rank] = call
    if len(set(calls.values())) < 2:
        return None
    ranks = odd_one(calls)
    names = {pages.get(rank, {}).get("call") for rank in ranks}
    alike = len(names) == 1 or len({calls[rank].split()[0] for rank in ranks}) == 1
    return apart(*((rank, _written(pages.get(rank, {}), work, calls[rank], alike))
                   for rank in ranks))


def odd_one(calls):
    """Return (a rank that does as most, the first that does not) of {rank: what it does}. Pure.

    Of two halves, that of the lowest rank counts as most.
    """
    common = Counter(calls[rank] for rank in sorted(calls)).most_common(1)[0][0]
    return (min(rank for rank in calls if calls[rank] == common),
            min(rank for rank in calls if calls[rank] != common))


def apart(usual, odd):
    """Return the Disagreement of two ranks, each with the call that it is in."""
    return Disagreement(f"rank {usual[0]} is in {usual[1]}, rank {odd[0]} in {odd[1]}; every rank "
                        "must make the same calls in the same order, with equal types and sizes")


def _written(page, work, call, alike):
    """Return `call`, made in the place of `work`, as the program has it, and where that is.

    A verb is told with its operand; what checkpoints or optimizers call, by the name of theirs.
    alike: both ranks are in the same kind of call, so only the operand can tell them apart.
    """
    name, awaits = page.get("call"), page.get("awaits") or [work.lane.name, work.place]
    if not name or awaits != [work.lane.name, work.place] or _calls(page, work.lane.name) != (
            work.place + 1):
        return call  # the rank has gone on since
    verb = call.split()[0].removesuffix("()")
    if name == f"comm.{verb}()":
        name = call
    elif alike:
        name = f"{name} ({call})"
    return describe_call({**page, "call": name})


def lost(pages, work, me, now):
    """Say which ranks of the lane have no running process any more, '' if none is known."""
    ranks = [rank for rank in work.lane.ranks if rank != me and rank in pages and fate(pages[rank])]
    return "".join(f"; {_told(pages[rank], now)}" for rank in ranks[:MAX_LOST]) + (
        "; ..." * (len(ranks) > MAX_LOST))


def others(pages, work, me, now, missing, gone):
    """Say who has not arrived, and what those ranks are doing; what all are, if all have.

    missing, gone: the results of `absent` and `lost`.
    """
    text = gone
    if missing:
        text = f"; not arrived: rank{'s' * (len(missing) > 1)} {_listed(missing)}{gone}"
    for rank in missing or [rank for rank in work.lane.ranks if rank != me]:
        if rank in pages and fate(pages[rank]):
            continue  # that was told first
        text += f"; {_told(pages[rank], now)}" if rank in pages else f"; rank {rank}: no answer"
        if len(text) > ENOUGH:
            return text + "; ..."
    return text


def _told(page, now):
    end = fate(page)
    return describe(page, now) + (f", its process is {end}" if end else "")


def _calls(page, lane):
    for entry in (page or {}).get("lanes", ()):
        if entry["name"] == lane:
            return entry["calls"]
    return 0


def _listed(ranks, most=16):
    shown = ", ".join(map(str, ranks[:most]))
    return shown if len(ranks) <= most else f"{shown} and {len(ranks) - most} more"
