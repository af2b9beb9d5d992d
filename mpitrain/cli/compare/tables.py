"""Formats the tables of `mpitrain compare`, with a column for each number of ranks."""

from collections.abc import Callable, Mapping
from functools import partial
from math import isnan, nan
from statistics import mean

from mpitrain.cli.common.format import format_table
from mpitrain.cli.compare.train import TrainingResult
from mpitrain.utils.traffic import megabytes

RunsBySize = Mapping[int, Mapping[str, list[TrainingResult]]]  # ranks -> method -> one run per seed
SecondsBySize = Mapping[int, Mapping[str, list[float]]]  # ranks -> link -> each method's step time


def result_tables(runs: RunsBySize, unit: str) -> str:
    def loss(size: int, name: str) -> str:
        first = next(iter(runs[size]))
        value, baseline = (mean(run.final_loss for run in runs[size][n]) for n in (name, first))
        return f"{value:.3f}" if name == first else f"{value - baseline:+.3f}"

    cells: dict[str, Callable[[int, str], str]] = {
        f"{unit}, difference from the first": loss,
        "accuracy": lambda size, name: percent([run.accuracy for run in runs[size][name]]),
        "MB sent per rank": lambda size, name: megabytes(runs[size][name][0].sent[-1]),
    }
    return "\n".join(table(title, runs, cell) for title, cell in cells.items())


def time_tables(runs: RunsBySize, seconds: SecondsBySize, steps: int) -> str:
    def cell(link: str, size: int, name: str) -> str:
        total = steps * seconds[size][link][list(runs[size]).index(name)]
        return "-" if isnan(total) else f"{total:.1f}"

    links = next(iter(seconds.values()))
    return "\n".join(table(f"seconds, {link}", runs, partial(cell, link)) for link in links)


def table(title: str, runs: RunsBySize, cell: Callable[[int, str], str]) -> str:
    rows = [[name, *(cell(size, name) for size in runs)] for name in next(iter(runs.values()))]
    return "\n" + format_table([[title, *runs], *rows])


def percent(shares: list[float | None]) -> str:
    """Format the mean of `shares`, or "-" if one is unknown."""
    share = mean(nan if share is None else share for share in shares)
    return "-" if isnan(share) else f"{100 * share:.1f} %"
