"""Random pauses that turn ranks into stragglers, for `mpitrain bench step --pauses`."""

import random
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from mpitrain.errors import UsageError

STEPS = 400  # that `expected_seconds` averages over


class Pauses(NamedTuple):
    share: float  # of a rank's steps
    seconds: float


def parse_pauses(text: str) -> Pauses | None:
    """Parse `--pauses`: "0.2:50" is 50 ms in a fifth of the steps."""
    if not text:
        return None
    try:
        share, milliseconds = map(float, text.split(":"))
    except ValueError:
        share = milliseconds = -1.0
    if not (0 <= share <= 1 and 0 <= milliseconds < 60_000):
        hint = "give the share of steps and the milliseconds of a pause, such as 0.2:50"
        raise UsageError(f"--pauses={text!r}: {hint}")
    return Pauses(share, milliseconds / 1000)


def with_pauses(loss: Callable[..., Any], pauses: Pauses | None, rank: int) -> Callable[..., Any]:
    """Wrap `loss` so that it sometimes sleeps first. The pattern depends only on `rank`."""
    if pauses is None:
        return loss
    rng = random.Random(rank)

    def paused(model: object) -> Any:
        if rng.random() < pauses.share:
            time.sleep(pauses.seconds)
        return loss(model)

    return paused


def makespan(steps: Sequence[Sequence[float]], ahead: int) -> float:
    """Return the total time for `steps[rank][step]` seconds if ranks may run `ahead` steps ahead.

    >>> makespan([[1, 3], [3, 1]], 0), makespan([[1, 3], [3, 1]], 1)
    (6.0, 4.0)
    """
    ends: list[float] = []  # when the last rank finished each step
    clocks = [0.0] * len(steps)
    for step, durations in enumerate(zip(*steps, strict=True)):
        clocks = [start + seconds for start, seconds in zip(clocks, durations, strict=True)]
        ends.append(max(clocks))
        if step >= ahead:
            clocks = [max(clock, ends[step - ahead]) for clock in clocks]
    return max(clocks)


def expected_seconds(pauses: Pauses, size: int, step: float, count: int, ahead: int) -> float:
    """Return the mean time of a step that takes `step` without pauses, in rounds of `count`."""
    rng, rounds = random.Random(0), -(-STEPS // count)

    def durations() -> list[float]:
        return [step + pauses.seconds * (rng.random() < pauses.share) for _ in range(count)]

    total = sum(makespan([durations() for _ in range(size)], ahead) for _ in range(rounds))
    return total / (rounds * count)


def describe(pauses: Pauses, size: int, step: float, count: int) -> str:
    times = [(n, expected_seconds(pauses, size, step, count, n)) for n in (0, 1, 2, 3, count)]
    return (
        "expected ms per step with these pauses and free communication, by the number of steps "
        f"that a rank may run ahead: {', '.join(f'{n}: {1e3 * s:.1f}' for n, s in times)}"
    )
