"""Draws metrics over the steps of a run: one as a text plot, or loss and step time as a picture."""

import math
import textwrap
from bisect import bisect
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean

from mpitrain.cli.common import plotting
from mpitrain.cli.reports.summary import Metric, RunSummary

WIDTH, HEIGHT = 60, 10
LOG_RATIO = 20.0  # of the highest to the lowest value, above which the scale is logarithmic


def draw(name: str, values: Mapping[int, float]) -> list[str]:
    """Plot the finite `values` by step, averaged per column. Return [] for fewer than two."""
    steps = [step for step, value in values.items() if math.isfinite(value)]
    if len(steps) < 2:
        return []
    first, last = min(steps), max(steps)
    columns: dict[int, list[float]] = {}
    for step in steps:
        columns.setdefault((step - first) * (WIDTH - 1) // (last - first), []).append(values[step])
    means = {x: fmean(column) for x, column in columns.items()}
    low, high = min(means.values()), max(means.values())
    logarithmic = low > 0 and high > LOG_RATIO * low
    scale = math.log if logarithmic else float
    span = scale(high) - scale(low) or 1.0
    ys = {x: round((scale(mean) - scale(low)) / span * (HEIGHT - 1)) for x, mean in means.items()}
    labels = {0: f"{low:.4g}", HEIGHT - 1: f"{high:.4g}"} if high > low else {0: f"{low:.4g}"}
    margin = max(map(len, labels.values()))
    lines = [f"{name}{', on a logarithmic scale' * logarithmic}, over steps {first} to {last}"]
    for y in reversed(range(HEIGHT if high > low else 1)):
        marks = "".join("*" if ys.get(x) == y else " " for x in range(WIDTH))
        lines.append(f"{labels.get(y, ''):>{margin}} |{marks.rstrip()}")
    return lines


def step_times(
    summary: RunSummary, name: str, attempts: Sequence[float]
) -> tuple[dict[int, float], list[int]]:
    """Return the seconds per step between the records of `name`, and the steps before restarts.

    The times at which `attempts` began serve for records that do not tell their process.
    """
    announced = {row["time"] for row in summary.rows if row["kind"] == "start" and "time" in row}
    inferred = {time for time, _ in summary.select("first_record_time", name)}
    starts = sorted(announced or inferred or attempts)
    seconds, restarts = {}, []
    clock = summary.select("step", "time", name)
    for (step, time, _), (next_step, next_time, _) in pairwise(clock):
        if bisect(starts, time) < bisect(starts, next_time):
            restarts.append(step)
        elif next_step > step:
            seconds[next_step] = (next_time - time) / (next_step - step)
    return seconds, restarts


def _validation_of(summary: RunSummary, metric: Metric | None) -> dict[int, float]:
    """Return the validation values, by step, that have the name of a metric of training."""
    if metric is None or metric.kind != "step":
        return {}
    return dict(summary.select("step", metric.name, kinds=("validation",)))


def draw_picture(
    summary: RunSummary, traced: Mapping[int, float], path: str, attempts: Sequence[float] = ()
) -> None:
    """Draw the main metric and the step time into `path`. `traced`: the trace's seconds by step."""
    main = summary.main_metric
    losses = dict(summary.points(main)) if main else {}
    # Rows with other names may count epochs, so the clock is read from rows of one name only.
    clock_name = main.name if main and main.kind == "step" else "step"
    between, restarts = step_times(summary, clock_name, attempts)
    recorded = summary.select("step", "seconds_per_step")
    seconds = {step: time for step, time in recorded if math.isfinite(time)} or between or traced
    pyplot = plotting.pyplot("--picture", path)
    figure, (top, bottom) = pyplot.subplots(2, sharex=True, figsize=(8, 6), layout="constrained")
    for axes, values in (top, losses), (bottom, seconds):
        axes.plot(list(values), list(values.values()), ".-", markersize=3, linewidth=1)
        axes.yaxis.set_visible(bool(values))
        if restarts:
            height = axes.get_xaxis_transform()
            axes.vlines(restarts, 0, 1, "C1", "dashed", label="restart", transform=height)
    if validated := _validation_of(summary, main):
        top.plot(
            list(validated), list(validated.values()), "C2o-", markersize=4, label="validation"
        )
    if restarts or validated:
        top.legend(loc="upper right")
    top.set_title(main.label if main else "no loss: call mt.record(directory, step, loss=loss)")
    bottom.set_title("seconds per step" if seconds else "seconds per step: not recorded")
    bottom.set_xlabel("step since the last start" if traced and seconds is traced else "step")
    if not_finite := summary.not_finite():
        bad = sorted(set().union(*not_finite.values()))
        top.plot(bad, [0.95] * len(bad), "C3x", transform=top.get_xaxis_transform())
        firsts = ", ".join(f"{x.label} at step {steps[0]}" for x, steps in not_finite.items())
        drawn = f"{main.label}; " if main else ""
        top.set_title(textwrap.fill(f"{drawn}x: not finite, first {firsts}", 80))
    finite = [loss for loss in losses.values() if math.isfinite(loss)]
    if finite and 0 < LOG_RATIO * min(finite) < max(finite):
        top.set_yscale("log")
    caption = ""
    if seconds and (high := sorted(seconds.values())[int(0.95 * (len(seconds) - 1))]) > 0:
        bottom.set_ylim(0, 2 * high)
        if (longest := max(seconds.values())) > 2 * high:
            caption = f"Times of up to {longest:.3g} s are cut off. They may include a save."
    plotting.finish(figure, path, caption)
