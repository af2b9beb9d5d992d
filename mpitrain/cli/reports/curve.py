"""The loss over the steps of a run, drawn with letters. Pure.

loss
5.55 |*
     |*
     | **
2.11 |   ************
     step 1 .. 600
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

WIDTH, HEIGHT = 60, 10
STEEP = 20.0  # from the lowest to the highest value so many times: then on a logarithmic scale


def draw(name: str, values: Mapping[int, float]) -> list[str]:
    """Return the lines of a drawing of `values` by step: the mean of those that share a column.

    What is not finite is left out; [] if fewer than two steps are left.
    """
    points = {step: value for step, value in values.items() if math.isfinite(value)}
    if len(points) < 2:
        return []
    first, last = min(points), max(points)
    columns: dict[int, list[float]] = {}
    for step, value in points.items():
        columns.setdefault((step - first) * (WIDTH - 1) // (last - first), []).append(value)
    means = {column: statistics.fmean(shared) for column, shared in columns.items()}
    low, high = min(means.values()), max(means.values())
    steep = low > 0 and high > STEEP * low
    scale = math.log if steep else float
    rise = scale(high) - scale(low) or 1.0
    rows = {
        column: round((scale(mean) - scale(low)) / rise * (HEIGHT - 1))
        for column, mean in means.items()
    }
    labels = {0: f"{low:.4g}", HEIGHT - 1: f"{high:.4g}"} if high > low else {0: f"{low:.4g}"}
    room = max(map(len, labels.values()))
    lines = [f"{name}{', on a logarithmic scale' * steep}, over steps {first} to {last}"]
    for row in reversed(range(HEIGHT if high > low else 1)):
        marks = "".join("*" if rows.get(column) == row else " " for column in range(WIDTH))
        lines.append(f"{labels.get(row, ''):>{room}} |{marks.rstrip()}")
    return lines
