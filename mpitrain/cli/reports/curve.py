"""Draws a metric over the steps of a run as a text plot."""

import math
from collections.abc import Mapping
from statistics import fmean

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
