"""Plots the results of `mpitrain compare`: loss curves for a few methods, a heat map for many."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence
from itertools import accumulate
from math import inf, isfinite, isnan, log, nan
from statistics import mean, median
from typing import TYPE_CHECKING, NamedTuple

from mpitrain.cli.common.plotting import finish, pyplot
from mpitrain.cli.compare.tables import RunsBySize, SecondsBySize
from mpitrain.cli.compare.tasks import Task
from mpitrain.cli.compare.train import TrainingResult

if TYPE_CHECKING:
    from matplotlib.axes import Axes

SMOOTHING = 0.05  # weight of each new loss in the moving average
SKIPPED = 0.2  # share of the steps that the y range ignores, since early losses dwarf the rest
LABEL_GAP = 0.034  # in panel heights
COLORS = 10  # with more methods than this, a heat map is drawn
WORST_ACCURACY_DROP, WORST_RATIO = 0.05, 10  # these get the darkest red
ALONE = "one rank alone"
Series = Mapping[str, Sequence[float]]  # by method


class Results(NamedTuple):
    """The results for one number of ranks."""

    runs: dict[str, list[TrainingResult]]  # by method
    seconds: dict[str, list[float]]  # each method's step time, by link
    timed: dict[
        str, list[TrainingResult]
    ]  # plotted against time: the longer runs of --as-good, if any
    references: dict[str, list[TrainingResult]]  # dense training and ALONE


class Panel(NamedTuple):
    title: str
    cells: Series  # by number of ranks; NaN if unknown
    template: str = "{:.3g}"
    is_share: bool = False  # higher is better and differences count; else lower, and ratios


def draw_curves(runs: RunsBySize, last: Results, task: Task, args: Namespace) -> None:
    """Plot the loss against steps, bytes and time for the most ranks, and by number of ranks."""
    count = 2 + len(last.seconds) + (len(runs) > 1)
    figure, (by_step, by_bytes, *others) = _subplots(count, 1 + 4.4 * count, 5.5)
    shown = last.runs | last.references
    losses = {name: smoothed_loss(seeds) for name, seeds in shown.items()}
    steps = {name: range(1, len(values) + 1) for name, values in losses.items()}
    draw_lines(by_step, losses, steps, "steps", "Loss by steps")
    sent = {name: [total / 1e6 for total in seeds[0].sent] for name, seeds in shown.items()}
    draw_lines(by_bytes, losses, sent, "MB sent per rank", "Loss by bytes", log_x=True)
    for name, style in zip(last.references, ("--", ":"), strict=True):
        by_bytes.axhline(losses[name][-1], color="0.4", ls=style, label=f"{name}, at the end")
    by_bytes.legend(loc="upper right", fontsize="small")
    losses = {name: smoothed_loss(seeds) for name, seeds in last.timed.items()}
    for axes, (link, seconds) in zip(others, last.seconds.items(), strict=False):
        pairs = zip(losses, seconds, strict=True)
        times = {name: [t * (step + 1) for step in range(len(losses[name]))] for name, t in pairs}
        draw_lines(axes, losses, times, "seconds", f"Loss by time: {link}", log_x=True)
    if len(runs) > 1:
        final = {name: [mean(r.final_loss for r in runs[n][name]) for n in runs] for name in losses}
        sizes, title = dict.fromkeys(final, list(runs)), "Final loss by ranks"
        draw_lines(others[-1], final, sizes, "ranks", title, log_x=True, show_all=True)
        others[-1].set_xticks(list(runs), map(str, runs))
    by_step.set_ylabel(f"{task.unit}, smoothed: lower is better")
    samples = f"{args.batch} samples per rank and step, the same for every method"
    finish(figure, args.plot, f"{args.sizes[-1]} ranks in one process, {samples}; {task.about}.")


def _subplots(count: int, *inches: float) -> tuple[object, list[Axes]]:
    figure, axes = pyplot("--plot").subplots(1, count, figsize=inches, layout="constrained")
    return figure, list(axes)


def draw_lines(
    axes: Axes,
    ys: Series,
    xs: Series,
    label: str,
    title: str,
    log_x: bool = False,
    show_all: bool = False,
) -> None:
    """Draw a line for each method, labelled at its end. The first method is black."""
    low, high = y_range(ys, show_all)
    labels, visible = [], []
    for index, (name, values) in enumerate(ys.items()):
        points = [(x, y) for x, y in zip(xs[name], values, strict=True) if x > 0]
        if not points or isnan(points[-1][0]):
            continue
        color, width, layer = (f"C{(index - 1) % COLORS}", 1.3, 2) if index else ("black", 2.4, 3)
        style, end = ("-", "--", ":")[index // (COLORS + 1) % 3], points[-1][1]
        axes.plot(*zip(*points, strict=True), color=color, lw=width, ls=style, zorder=layer)
        axes.plot(*points[-1], "o", color=color, markersize=4)
        labels.append((min(1.0, (end - low) / (high - low)) if isfinite(end) else 1.0, name, color))
        visible += [x for x, y in points if y <= high]
    axes.set(xlabel=label, title=title, ylim=(low, high))
    if log_x:
        set_log_x(axes, visible)
    labels.sort(key=lambda label: label[0])
    for y, (_, name, color) in zip(spread([y for y, *_ in labels]), labels, strict=True):
        axes.text(1.02, y, name, color=color, size="small", va="center", transform=axes.transAxes)


def set_log_x(axes: Axes, visible: Sequence[float]) -> None:
    from matplotlib.ticker import LogLocator

    axes.set_xscale("log")
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.minorticks_off()
    if visible:
        axes.set_xlim(min(visible) / 1.1, 1.1 * max(visible))


def y_range(lines: Series, show_all: bool) -> tuple[float, float]:
    """Return the range of losses to show, without diverged runs."""
    tails = [line[0 if show_all else int(SKIPPED * len(line)) :] for line in lines.values()]
    finite = [value for tail in tails for value in tail if isfinite(value)]
    low, start = min(finite, default=0.0), tails[0][0]
    margin = 4 * (median(finite) - low) if show_all and finite else (start - low) / 4
    high = min(max(finite, default=1.0), start + margin)
    return low - 0.04 * (high - low), max(high, low + 1e-6)


def spread(heights: Sequence[float]) -> list[float]:
    """Move ascending label heights until they are LABEL_GAP from each other and at most 1.

    >>> spread([0.5, 0.5])
    [0.5, 0.534]
    """
    raised = accumulate(heights, lambda below, height: max(height, below + LABEL_GAP))
    return [min(y, 1 - (len(heights) - i) * LABEL_GAP) for i, y in enumerate(raised, 1)]


def smoothed_loss(runs: list[TrainingResult]) -> list[float]:
    losses = [mean(step) for step in zip(*(run.losses for run in runs), strict=True)]
    return list(accumulate(losses, lambda average, loss: average + SMOOTHING * (loss - average)))


def draw_heat_map(runs: RunsBySize, seconds: SecondsBySize, task: Task, args: Namespace) -> None:
    """Draw a row per method, fastest on top: the best is the highest whose accuracy is not red."""
    names = list(next(iter(runs.values())))
    accuracy = {name: [mean_accuracy(runs[size][name]) for size in runs] for name in names}
    sent = {name: [runs[size][name][0].sent[-1] / 1e6 for size in runs] for name in names}
    panels = [Panel("accuracy, %", accuracy, "{:.1f}", True), Panel("MB sent per rank", sent)]
    for link in next(iter(seconds.values())):
        known = [dict(zip(args.options, seconds[size][link], strict=True)) for size in runs]
        times = {name: [args.steps * each.get(name, nan) for each in known] for name in names}
        panels.append(Panel(f"seconds, {link}", times))
    first, costs = names[0], panels[-1].cells
    names.sort(key=lambda name: costs[name][-1] if isfinite(costs[name][-1]) else inf)
    width = 1.6 + len(panels) * (0.9 + 0.55 * len(runs))
    figure, row = _subplots(len(panels), width, 1.6 + 0.23 * len(names))
    for axes, panel in zip(row, panels, strict=True):
        draw_panel(axes, panel, names, first, list(runs))
    row[0].set_yticks(range(len(names)), names)
    row[0].get_yticklabels()[names.index(first)].set_fontweight("bold")
    setup = f"{args.steps} steps of {args.batch} samples on each rank; {task.about}."
    finish(figure, args.plot, f"Blue: better than {first}. Red: worse. {setup}")


def draw_panel(axes: Axes, panel: Panel, names: list[str], first: str, sizes: list[int]) -> None:
    title, cells, template, is_share = panel
    pairs = [zip(cells[name], cells[first], strict=True) for name in names]
    scores = [[score(value, baseline, is_share) for value, baseline in row] for row in pairs]
    axes.imshow(scores, cmap="RdBu", vmin=-1.4, vmax=1.4, aspect="auto")
    for y, name in enumerate(names):
        weight = "bold" if name == first else "normal"
        for x, value in enumerate(cells[name]):
            text = template.format(100 * value if is_share else value) if isfinite(value) else "-"
            axes.text(x, y, text, ha="center", va="center", size="small", weight=weight)
    axes.set(title=title, xlabel="ranks", yticks=[])
    axes.set_xticks(range(len(sizes)), map(str, sizes))
    axes.tick_params(length=0)


def score(value: float, baseline: float, is_share: bool) -> float:
    """Return how much better `value` is than `baseline`, from -1 to 1.

    >>> score(0.9, 0.95, True), score(10, 100, False), score(7, 7, False)
    (-1.0, 1.0, 0.0)
    """
    if not (isfinite(value) and isfinite(baseline)):
        return nan
    ratio = max(baseline, 1e-9) / max(value, 1e-9)
    gain = (value - baseline) / WORST_ACCURACY_DROP if is_share else log(ratio, WORST_RATIO)
    return round(min(1.0, max(-1.0, gain)), 3)


def mean_accuracy(runs: Sequence[TrainingResult]) -> float:
    return mean(nan if run.accuracy is None else run.accuracy for run in runs)
