"""Sooner: how long each method trains until it is as good as the first, on timed links."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import isnan
from statistics import mean
from typing import NamedTuple

from mpitrain.cli.compare.train import Run
from mpitrain.errors import UsageError

LONGER = (1.0, 1.25, 1.5, 1.75, 2.0)  # times the steps of the first


class Reached(NamedTuple):
    """When a method was as good as the first."""

    steps: int | None  # None: not with the most that were tried
    runs: list[Run]  # the last that were


def links(texts: Sequence[str], methods: int) -> dict[str, list[float]]:
    """Return {link: seconds of a step of each method} of LINK=SECONDS,SECONDS,... words."""
    found = {}
    for text in texts:
        link, _, numbers = text.rpartition("=")
        try:
            found[link or "the link"] = [float(number) for number in numbers.split(",")]
        except ValueError:
            raise UsageError(
                f"--seconds {text!r}: give the seconds of a step of each method, such "
                "as '1 Gbit/s=0.5,0.1'"
            ) from None
        if len(found[link or "the link"]) != methods:
            raise UsageError(f"--seconds {text!r}: {methods} methods take as many numbers")
        if any(number <= 0 for number in found[link or "the link"]):
            raise UsageError(
                f"--seconds {text!r}: a step takes more than 0 seconds; give what was measured"
            )
    return found


def until(
    target: float, steps: int, first: list[Run], train: Callable[[int], list[Run]]
) -> Reached:
    """Train for more steps until the mean loss is `target`; each time from the beginning.

    So that each run has a whole schedule of learning rates. first: the runs of `steps` steps.
    """
    runs = first
    for factor in LONGER:
        count = int(steps * factor)
        runs = runs if factor == 1 else train(count)
        if mean(run.quality for run in runs) <= target:
            return Reached(count, runs)
    return Reached(None, runs)


def table(found: dict[str, Reached], seconds: dict[str, list[float]]) -> str:
    """Return what is printed: steps, and on each link the time and how much sooner that is."""
    lines = [
        f"\n{'to reach the loss of the first':<36} {'steps':>7}"
        + "".join(f" {link:>16} {'speedup':>7}" for link in seconds)
    ]
    for number, (name, (steps, _)) in enumerate(found.items()):
        row = f"{name:<36} {steps or '-':>7}"
        for each in seconds.values():
            begun = each[0] * (next(iter(found.values())).steps or 0)
            row += (
                f" {steps * each[number]:14.1f} s {begun / steps / each[number]:6.1f}x"
                if steps and not isnan(each[number])
                else f" {'-':>16} {'-':>7}"
            )
        lines.append(row)
    return "\n".join(lines)
