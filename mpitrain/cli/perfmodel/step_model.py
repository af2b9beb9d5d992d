"""Steps: how long one takes under each method.

Plain gradients are on the clock of `mpitrain simulate step`, compressed ones on that of `overlap`.
While ranks train by themselves nothing travels but what was sent when they met, see `apart`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, NamedTuple

from mpitrain.cli.perfmodel import apart, clock, overlap
from mpitrain.cli.perfmodel.event_clock import Message
from mpitrain.cli.perfmodel.message_cost import Exchange, exchange
from mpitrain.cli.perfmodel.network import Ranks
from mpitrain.cli.perfmodel.network import ranks as on
from mpitrain.synchronizers import ASP, SSP, Backup, Gossip, Stale, topology
from mpitrain.synchronizers.averaging import period_from_timing

DRAWN = 4  # exchanges that stand for gossip whose peers are drawn


class Step(NamedTuple):
    """What a step takes, and what a rank sends in it."""

    seconds: float
    sent: float  # bytes


class Moved(NamedTuple):
    """All gradients or parameters, sent at once, seconds of computing, and bytes sent."""

    message: Message
    work: float
    sent: float


def plain(
    profile: Any, schedule: str, ranks: Ranks, ahead: float = 0.0, ends: Sequence[int] | None = None
) -> Step:
    """Return a step whose gradients travel as they are. ahead, ends: see `overlap.step`."""
    sent = 2 * ranks.share * profile.nbytes
    seconds = clock.step(profile, schedule, ranks.price, ends).seconds
    if ranks.cores == inf:
        return Step(seconds, sent)
    # what cores take from wait-free steps, they take from others
    alone = clock.step(profile, "wait_free", ranks.price, ends).seconds
    made = Exchange(
        lambda count: 4 * count,
        (partial(ranks.message, "all_reduce"),),
        lambda nbytes: 2 * ranks.share * nbytes,
    )
    shared = overlap.step(profile, made, inf, ahead, ranks.cores, ranks.host, ends)
    return Step(seconds * max(1.0, shared / alone), sent)


def step(
    profile: Any,
    options: dict[str, Any],
    ranks: Ranks,
    speed: float,
    ahead: float = 0.0,
    ends: Sequence[int] | None = None,
) -> Step:
    """Return a step with the compressor and the synchronizer in `options`.

    speed: bytes a second for whose mean a rank can compute, see `known`. ahead, ends: see
    `overlap.step`.
    """
    code, synchronizer = options.get("compressor"), options.get("synchronizer")
    if synchronizer is not None:
        return _apart(profile, synchronizer, code, ranks, speed)
    made = exchange(code, profile.nbytes // 4, ranks)
    if made is None:
        return plain(profile, "wait_free", ranks, ahead, ends)
    return Step(
        overlap.step(profile, made, speed / ranks.hindered, ahead, ranks.cores, ranks.host, ends),
        made.sent(_packed(profile, made)),
    )


def _apart(profile: Any, synchronizer: Any, code: Any, ranks: Ranks, speed: float) -> Step:
    """Return a step between meetings, with its share of one."""
    computing = profile.forward + profile.backward
    if hasattr(synchronizer, "check"):
        synchronizer.check(ranks.size, code)
    if isinstance(synchronizer, Gossip):
        return _mixed(profile, synchronizer, code, ranks, speed)
    near = Step(computing, 0.0)
    if getattr(synchronizer, "between", "ranks") == "nodes":
        if ranks.each > 1:
            near = plain(profile, "wait_free", on(ranks.machine, ranks.each, ranks.each))
        if ranks.each == ranks.size:
            return near
    moved = _at_once(profile, code, ranks, speed)
    if isinstance(synchronizer, ASP):  # what travels is the sum of up to `age` updates
        seconds = max(near.seconds + moved.work, moved.message.seconds / synchronizer.age)
        return Step(seconds, moved.sent / max(1.0, moved.message.seconds / seconds))
    turns = _round(synchronizer)
    if getattr(synchronizer, "waiting", None):
        turns = turns._replace(
            every=period_from_timing(
                moved.message.seconds + moved.work, near.seconds, synchronizer.waiting
            )
        )
    return Step(
        apart.averaged(near.seconds, turns, moved.message, moved.work, ranks),
        near.sent + moved.sent / turns.every,
    )


def _round(synchronizer: Any) -> apart.Round:
    if isinstance(synchronizer, Stale):
        return apart.Round(1, 1)
    if isinstance(synchronizer, Backup):
        return apart.Round(1)
    if isinstance(synchronizer, SSP):  # more make up for slow ranks, not for a slow network
        return apart.Round(1, min(1, synchronizer.bound))
    delay = getattr(synchronizer, "delay", 0)
    return apart.Round(
        synchronizer.every,
        synchronizer.every if delay is None else delay,
        getattr(synchronizer, "fragments", 1),
    )


def _at_once(profile: Any, code: Any, ranks: Ranks, speed: float) -> Moved:
    made = exchange(code, profile.nbytes // 4, ranks) if code is not None else None
    work = profile.nbytes / speed
    if made is None:
        return Moved(
            ranks.message("all_reduce", profile.nbytes), work, 2 * ranks.share * profile.nbytes
        )
    nbytes = _packed(profile, made)
    return Moved(made.all(nbytes), work, made.sent(nbytes))


def _packed(profile: Any, made: Exchange) -> float:
    """Return the bytes of all messages."""
    return sum(made.length(layer.nbytes // 4) for layer in profile.layers if layer.nbytes)


def _mixed(profile: Any, gossip: Gossip, code: Any, ranks: Ranks, speed: float) -> Step:
    """Return a step of ranks that send messages to a few others."""
    numbers = range(gossip.period(ranks.size) or DRAWN)
    exchanges = [
        topology.matchings(gossip.edges(ranks.size, number), ranks.size) for number in numbers
    ]
    nbytes = profile.nbytes if code is None else code.length(profile.nbytes // 4)
    seconds = apart.mixed(
        profile.forward + profile.backward,
        gossip.every,
        gossip.overlap,
        [[ranks.swapped(turn.to, nbytes) for turn in turns] for turns in exchanges],
        profile.nbytes,
        profile.nbytes / speed,
        ranks,
    )
    return Step(seconds, sum(map(len, exchanges)) * nbytes / len(numbers) / gossip.every)
