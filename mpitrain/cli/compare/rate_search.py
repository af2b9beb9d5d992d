"""Finds the best learning rate of each method, for `mpitrain compare --tune`.

The search tries the usual rate, and 3 and 9 times that, because short runs favor high rates. While
the best is the highest or the lowest so far, it tries the next rate on that side.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf, isfinite
from typing import NamedTuple

FACTOR = 3  # between neighboring rates
FIRST_POWERS = (0, 1, 2)
MAX_RATES = 6


class Rate(NamedTuple):
    value: float
    at_edge: bool = False  # the highest or lowest that was tried, so a better one may exist


def best_rates[Key](
    usual: Mapping[Key, float], train: Callable[[list[tuple[Key, float]]], Sequence[float]]
) -> dict[Key, Rate]:
    """Return the best rate for each key. `train` returns the loss of each (key, rate) it gets."""

    def rate(key: Key, power: int) -> float:
        return float(f"{usual[key] * FACTOR**power:.3g}")  # as printed, so that it can be repeated

    losses: dict[Key, dict[int, float]] = {key: {} for key in usual}  # by power of FACTOR
    best: dict[Key, Rate] = {}
    trials = [(key, power) for key in usual for power in FIRST_POWERS]
    while trials:
        results = train([(key, rate(key, power)) for key, power in trials])
        for (key, power), loss in zip(trials, results, strict=True):
            losses[key][power] = loss if isfinite(loss) else inf
        trials = []
        for key, tried in losses.items():
            power = min(sorted(tried), key=tried.__getitem__)  # the lowest, if all diverged
            untried = [(key, other) for other in (power - 1, power + 1) if other not in tried]
            best[key] = Rate(rate(key, power), at_edge=bool(untried))
            if len(tried) < MAX_RATES:
                trials += untried
    return best
