"""The picture: loss against steps, bytes and time, and in the end by ranks; a line for a method.

Lines bear their names where they end, so that the best stands lowest; the first method is black.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from math import isfinite, isnan
from statistics import mean, median
from typing import Any

from mpitrain.cli.common.plotting import finish, pyplot
from mpitrain.cli.compare.train import Run, Task

SMOOTH = 0.05  # of each new loss in the mean that is drawn
SHOWN = 0.2  # of all steps, from which on the loss fits: the first ones dwarf the rest
APART = 0.034  # least distance of two names, in heights of a panel
FEW = 10  # colours; the next lines are dashed


def draw(found: Mapping[int, Mapping[str, list[Run]]], last: Any, task: Task, chosen: Any) -> None:
    """Draw the results into chosen.plot."""
    plots = pyplot("--plot")
    count = 2 + len(last.seconds) + (len(found) > 1)
    figure, places = plots.subplots(
        1, count, figsize=(1 + 4.4 * count, 5.5), layout="constrained", squeeze=False
    )
    steps, nbytes, *others = places[0]
    lines = {name: curve(runs) for name, runs in last.runs.items()}
    panel(
        steps,
        lines,
        {name: list(range(1, len(losses) + 1)) for name, losses in lines.items()},
        "steps",
        "Loss by steps",
    )
    panel(
        nbytes,
        lines,
        {name: [sent / 1e6 for sent in runs[0].sent] for name, runs in last.runs.items()},
        "MB sent per rank",
        "Loss by bytes",
        log=True,
    )
    longer = {name: curve(runs) for name, runs in last.timed.items()}
    for place, (link, seconds) in zip(others, last.seconds.items(), strict=False):
        panel(
            place,
            longer,
            {
                name: [took * (step + 1) for step in range(len(longer[name]))]
                for name, took in zip(longer, seconds, strict=True)
            },
            "seconds",
            f"Loss by time: {link}",
            log=True,
        )
    if len(found) > 1:
        ends = {
            name: [mean(run.quality for run in runs[name]) for runs in found.values()]
            for name in lines
        }
        panel(
            others[-1],
            ends,
            {name: list(found) for name in lines},
            "ranks",
            "Final loss by ranks",
            log=True,
            all_of=True,
        )
        others[-1].set_xticks(list(found), map(str, found))
    steps.set_ylabel(f"{task.unit}, smoothed: lower is better")
    finish(
        figure,
        chosen.plot,
        f"{chosen.sizes[-1]} ranks in one process, {chosen.batch} samples "
        f"per rank and step, the same for every method; {task.about}.",
    )


def panel(
    place: Any,
    lines: Mapping[str, Sequence[float]],
    along: Mapping[str, Sequence[float]],
    what: str,
    title: str,
    log: bool = False,
    all_of: bool = False,
) -> None:
    """Draw a line for each method, with its name at the end."""
    low, high = limits(lines, all_of)
    ends, seen = [], []
    for number, (name, values) in enumerate(lines.items()):
        points = [(x, y) for x, y in zip(along[name], values, strict=True) if x > 0]
        if not points or isnan(points[-1][0]):
            continue
        colour = "black" if number == 0 else f"C{(number - 1) % FEW}"
        place.plot(
            *zip(*points, strict=True),
            color=colour,
            linewidth=2.4 if number == 0 else 1.3,
            linestyle=("-", "--", ":")[number // (FEW + 1) % 3],
            zorder=3 - (number > 0),
        )
        place.plot(*points[-1], "o", color=colour, markersize=4)
        ends.append((points[-1][1], name, colour))
        seen += [x for x, y in points if y <= high]
    place.set(xlabel=what, title=title, ylim=(low, high))
    if log:
        logarithmic(place, seen)
    heights = [min(1.0, (end - low) / (high - low)) if isfinite(end) else 1.0 for end, _, _ in ends]
    order = sorted(range(len(ends)), key=heights.__getitem__)
    for height, index in zip(spread([heights[index] for index in order]), order, strict=True):
        _, name, colour = ends[index]
        place.text(
            1.02,
            height,
            name,
            color=colour,
            fontsize="small",
            va="center",
            transform=place.transAxes,
        )


def logarithmic(place: Any, seen: Sequence[float]) -> None:
    """Let x be logarithmic, with plain numbers, from the least to the greatest that is `seen`."""
    from matplotlib.ticker import LogLocator

    place.set_xscale("log")
    place.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
    place.xaxis.set_major_formatter("{x:g}")
    place.minorticks_off()
    if seen:
        place.set_xlim(min(seen) / 1.1, 1.1 * max(seen))


def limits(lines: Mapping[str, Sequence[float]], all_of: bool) -> tuple[float, float]:
    """Return the range of losses to show, without diverged runs."""
    late = [
        value
        for values in lines.values()
        for value in values[0 if all_of else int(SHOWN * len(values)) :]
        if isfinite(value)
    ]
    first = next(iter(lines.values()))
    low, start = min(late, default=0.0), first[0 if all_of else int(SHOWN * len(first))]
    room = 4 * (median(late) - low) if all_of and late else (start - low) / 4
    high = min(max(late, default=1.0), start + room)
    return low - 0.04 * (high - low), max(high, low + 1e-6)


def spread(heights: Sequence[float]) -> list[float]:
    """Return rising heights at least APART from each other, near what they were.

    >>> spread([0.5, 0.5])
    [0.5, 0.534]
    """
    found: list[float] = []
    for height in heights:
        found.append(max(height, found[-1] + APART) if found else height)
    top = 1.0
    for place in reversed(range(len(found))):
        found[place] = min(found[place], top)
        top = found[place] - APART
    return found


def curve(runs: list[Run]) -> list[float]:
    """Return the running mean of what the runs lost, by step."""
    losses = [mean(each) for each in zip(*(run.losses for run in runs), strict=True)]
    return list(accumulate(losses, lambda before, value: before + SMOOTH * (value - before)))
