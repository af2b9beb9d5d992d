"""Pauses: ranks that are late now and then, each at its own times, for `mpitrain bench step`."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from mpitrain.errors import UsageError

STEPS = 400  # of which `expected` takes the mean


class Pauses(NamedTuple):
    """How often a rank is late, and how much."""

    share: float  # of its steps
    seconds: float  # in each of them


def read(text: str) -> Pauses | None:
    """Return what `--pauses` asks for, "0.2:50" for 50 ms in a fifth of the steps. Pure."""
    if not text:
        return None
    try:
        share, milliseconds = map(float, text.split(":"))
    except ValueError:
        share = milliseconds = -1.0
    if not (0 <= share <= 1 and 0 <= milliseconds < 60_000):
        raise UsageError(
            f"--pauses={text!r}: give the share of steps and how many milliseconds "
            "longer they take, such as 0.2:50"
        )
    return Pauses(share, milliseconds / 1000)


def late(loss: Callable[[Any], Any], pauses: Pauses | None, rank: int) -> Callable[[Any], Any]:
    """Return `loss` with this rank's pauses before it, which are the same in every call of this."""
    if pauses is None:
        return loss
    draw = random.Random(rank)

    def paused(model: Any) -> Any:
        if draw.random() < pauses.share:
            time.sleep(pauses.seconds)
        return loss(model)

    return paused


def seconds_of(steps: Sequence[Sequence[float]], ahead: int) -> float:
    """Return when all ranks have made their steps, if each waits for who is `ahead` behind. Pure.

    steps: the seconds that each rank takes for each, in which messages cost nothing.

    >>> seconds_of([[1, 3], [3, 1]], 0), seconds_of([[1, 3], [3, 1]], 1)
    (6, 4)
    """
    ends: list[float] = []  # when the last rank has made each step
    now = [0.0] * len(steps)
    for number, taken in enumerate(zip(*steps, strict=True)):
        now = [begun + seconds for begun, seconds in zip(now, taken, strict=True)]
        ends.append(max(now))
        if number >= ahead:
            now = [max(mine, ends[number - ahead]) for mine in now]
    return max(now)


def expected(pauses: Pauses, size: int, step: float, turn: int, ahead: int) -> float:
    """Return the seconds of a step that otherwise takes `step`, in turns of so many steps. Pure."""
    draw = random.Random(0)
    turns = -(-STEPS // turn)
    total = sum(
        seconds_of(
            [
                [step + pauses.seconds * (draw.random() < pauses.share) for _ in range(turn)]
                for _ in range(size)
            ],
            ahead,
        )
        for _ in range(turns)
    )
    return total / (turns * turn)


def told(pauses: Pauses, size: int, step: float, turn: int) -> str:
    """Return what pauses alone make of a step, for ranks that may be ahead of each other."""
    found = ", ".join(
        f"{ahead}: {1e3 * expected(pauses, size, step, turn, ahead):.1f}"
        for ahead in (0, 1, 2, 3, turn)
    )
    return (
        "expected ms per step with these pauses and free communication, by the number of steps "
        f"that a rank may run ahead: {found}"
    )
