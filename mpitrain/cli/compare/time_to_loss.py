"""Finds how long each method must train to reach the loss of the first method."""

from collections.abc import Callable, Sequence
from math import isnan
from statistics import mean
from typing import NamedTuple

from mpitrain.cli.common.format import format_table
from mpitrain.cli.compare.train import TrainingResult
from mpitrain.errors import UsageError

STEP_FACTORS = (1.0, 1.25, 1.5, 1.75, 2.0)  # times the steps of the first method


class Reached(NamedTuple):
    steps: int | None  # None if even the longest runs missed the target
    runs: list[TrainingResult]  # the last ones tried


def parse_seconds(texts: Sequence[str], methods: int) -> dict[str, list[float]]:
    """Parse LINK=SECONDS,SECONDS,... into each method's seconds per step, by link."""
    result = {}
    for text in texts:
        link, _, numbers = text.rpartition("=")
        try:
            result[link or "the link"] = seconds = [float(word) for word in numbers.split(",")]
        except ValueError:
            hint = "give each method's seconds per step, such as '1 Gbit/s=0.5,0.1'"
            raise UsageError(f"--seconds {text!r}: {hint}") from None
        if len(seconds) != methods or any(value <= 0 for value in seconds):
            raise UsageError(f"--seconds {text!r}: give {methods} times above 0, one per method")
    return result


def train_until(
    target: float,
    steps: int,
    runs: list[TrainingResult],
    train: Callable[[int], list[TrainingResult]],
) -> Reached:
    """Train longer until the mean loss is `target`, from scratch for a full learning rate decay."""
    for factor in STEP_FACTORS:
        runs = runs if factor == 1 else train(int(steps * factor))
        if mean(run.final_loss for run in runs) <= target:
            return Reached(int(steps * factor), runs)
    return Reached(None, runs)


def table(reached: dict[str, Reached], seconds: dict[str, list[float]]) -> str:
    rows = [["to reach the loss of the first", "steps"]]
    rows[0] += [title for link in seconds for title in (link, "speedup")]
    first = next(iter(reached.values())).steps or 0
    for index, (name, (steps, _)) in enumerate(reached.items()):
        rows.append([name, str(steps or "-")])
        for times in seconds.values():
            if not steps or isnan(total := steps * times[index]):
                rows[-1] += ["-", "-"]
            else:
                rows[-1] += [f"{total:.1f} s", f"{first * times[0] / total:.1f}x"]
    return "\n" + format_table(rows)
