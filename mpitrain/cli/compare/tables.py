"""Across: a table of methods by numbers of ranks, for each thing that was compared."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import isnan
from statistics import mean

from mpitrain.cli.compare.train import Run

Found = Mapping[int, Mapping[str, list[Run]]]  # {ranks: {method: its runs}}


def tables(found: Found, unit: str) -> str:
    """Return the tables of the loss, the accuracy, and the bytes; the first method leads."""

    def loss(size: int, name: str) -> str:
        first = next(iter(found[size]))
        own, its = (mean(run.quality for run in found[size][one]) for one in (name, first))
        return f"{own:.3f}" if name == first else f"{own - its:+.3f}"

    def accuracy(size: int, name: str) -> str:
        return percent([run.accuracy for run in found[size][name]])

    def sent(size: int, name: str) -> str:
        return f"{found[size][name][0].sent[-1] / 1e6:.1f}"

    return "\n".join(
        [
            table(f"{unit}, difference from the first", found, loss),
            table("accuracy", found, accuracy),
            table("MB sent per rank", found, sent),
        ]
    )


def times(found: Found, seconds: Mapping[int, Mapping[str, list[float]]], steps: int) -> str:
    """Return a table for each link: how long so many steps take there."""

    def of(link: str) -> Callable[[int, str], str]:
        def cell(size: int, name: str) -> str:
            took = steps * seconds[size][link][list(found[size]).index(name)]
            return "-" if isnan(took) else f"{took:.1f}"

        return cell

    return "\n".join(
        table(f"seconds, {link}", found, of(link)) for link in next(iter(seconds.values()))
    )


def table(title: str, found: Found, cell: Callable[[int, str], str]) -> str:
    """Return a row for each method, with a cell for each number of ranks."""
    names = list(next(iter(found.values())))
    width = max(len(title), *map(len, names))
    return "\n".join(
        [
            f"\n{title:<{width}}" + "".join(f"{size:>9}" for size in found),
            *(
                f"{name:<{width}}" + "".join(f"{cell(size, name):>9}" for size in found)
                for name in names
            ),
        ]
    )


def percent(shares: list[float | None]) -> str:
    """Return the mean of what was told right; - where older runs do not tell."""
    known = [share for share in shares if share is not None]
    return f"{100 * mean(known):.1f} %" if len(known) == len(shares) else "-"
