"""The picture of many methods: a row for each, a column for each number of ranks, in colours.

Blue is better than the first method, red is worse. The fastest at the most ranks stands on top: so
the method to take is the highest whose accuracy is not red. Few methods are drawn as lines instead,
see `picture`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite, log, nan
from statistics import mean
from typing import Any, NamedTuple

from mpitrain.cli.common.plotting import finish, pyplot
from mpitrain.cli.compare.train import Run, Task

WORSE = 0.05  # of all samples told wrong in addition: as red as it gets
TIMES = 10  # as long, or as many bytes: likewise


class Panel(NamedTuple):
    """One thing that is compared."""

    title: str
    cells: Mapping[str, Sequence[float]]  # {method: by numbers of ranks}; nan: not known
    form: str  # of a number
    share: bool = False  # more is better, and differences count; else ratios


def draw(
    found: Mapping[int, Mapping[str, list[Run]]],
    seconds: Mapping[int, Mapping[str, Sequence[float]]],
    task: Task,
    chosen: Any,
) -> None:
    """Draw into chosen.plot. found: {ranks: {method: its runs}}; seconds: {ranks: {link: of a step
    of each method}}.
    """
    names = list(next(iter(found.values())))
    panels = [
        Panel(
            "accuracy, %",
            {name: [right(runs[name]) for runs in found.values()] for name in names},
            "{:.1f}",
            share=True,
        ),
        Panel(
            "MB sent per rank",
            {name: [runs[name][0].sent[-1] / 1e6 for runs in found.values()] for name in names},
            "{:.3g}",
        ),
    ]
    panels += [
        Panel(
            f"seconds, {link}",
            {
                name: [chosen.steps * each[link][number] for each in seconds.values()]
                for number, name in enumerate(names)
            },
            "{:.3g}",
        )
        for link in next(iter(seconds.values()))
    ]
    first = names[0]
    names.sort(
        key=lambda name: (
            panels[-1].cells[name][-1] if isfinite(panels[-1].cells[name][-1]) else float("inf")
        )
    )
    figure, places = pyplot("--plot").subplots(
        1,
        len(panels),
        figsize=(1.6 + len(panels) * (0.9 + 0.55 * len(found)), 1.6 + 0.23 * len(names)),
        layout="constrained",
        squeeze=False,
    )
    for place, panel in zip(places[0], panels, strict=True):
        table(place, panel, names, first, list(found))
    places[0][0].set_yticks(range(len(names)), names)
    for label in places[0][0].get_yticklabels():
        label.set_fontweight("bold" if label.get_text() == first else "normal")
    finish(
        figure,
        chosen.plot,
        f"Blue: better than {first}. Red: worse. {chosen.steps} steps of "
        f"{chosen.batch} samples on each rank; {task.about}.",
    )


def table(place: Any, panel: Panel, names: Sequence[str], first: str, sizes: Sequence[int]) -> None:
    """Draw one panel."""
    place.imshow(
        [
            [
                colour(value, its, panel.share)
                for value, its in zip(panel.cells[name], panel.cells[first], strict=True)
            ]
            for name in names
        ],
        cmap="RdBu",
        vmin=-1.4,
        vmax=1.4,
        aspect="auto",
    )
    for row, name in enumerate(names):
        for column, value in enumerate(panel.cells[name]):
            place.text(
                column,
                row,
                panel.form.format(100 * value if panel.share else value)
                if isfinite(value)
                else "-",
                ha="center",
                va="center",
                fontsize="small",
                fontweight="bold" if name == first else "normal",
            )
    place.set(title=panel.title, xlabel="ranks")
    place.set_xticks(range(len(sizes)), map(str, sizes))
    place.set_yticks([])
    place.tick_params(length=0)


def colour(value: float, first: float, share: bool) -> float:
    """Return how much better than `first` it is, from -1 to 1.

    >>> colour(0.9, 0.95, True), colour(10, 100, False), colour(7, 7, False)
    (-1.0, 1.0, 0.0)
    """
    if not (isfinite(value) and isfinite(first)):
        return nan
    if share:
        better = (value - first) / WORSE
    else:
        better = log(max(first, 1e-9) / max(value, 1e-9)) / log(TIMES)
    return round(min(1.0, max(-1.0, better)), 3)


def right(runs: Sequence[Run]) -> float:
    """Return the share that was told right; nan where older runs do not tell."""
    return mean(nan if run.accuracy is None else run.accuracy for run in runs)
