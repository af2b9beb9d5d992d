"""Removes the rows of metrics.jsonl whose steps were undone by a restart."""

from collections import defaultdict
from typing import Any

Row = dict[str, Any]
BY_STEP = ("step", "validation")  # the kinds of rows


def drop(rows: list[Row]) -> list[Row]:
    """Return `rows` without those of steps that were lost or repeated later.

    A `start` row undoes all later steps. `mpitrain.record` writes no such row, so a row also undoes
    those with the same keys and the same or a later step. Rows with other keys may count epochs.
    """
    rows = _without_late_rows(rows)
    series: dict[object, list[int]] = defaultdict(list)  # indices of rows, by rising step
    dropped = set()

    def undo(indices: list[int], first_step: float) -> None:
        while indices and rows[indices[-1]]["step"] >= first_step:
            dropped.add(indices.pop())

    for index, row in enumerate(rows):
        if type(row.get("step")) not in (int, float):
            continue
        if row["kind"] == "start":
            for indices in series.values():
                undo(indices, row["step"] + 1)
        elif row["kind"] in BY_STEP:
            indices = series[row["kind"], frozenset(row.keys() - {"launch"})]
            undo(indices, row["step"])
            indices.append(index)
    return [row for index, row in enumerate(rows) if index not in dropped]


def _without_late_rows(rows: list[Row]) -> list[Row]:
    """Leave out what a rank has written after the first row of a later attempt."""
    seen, newest, kept = set(), "", []
    for row in rows:
        launch = row["launch"] if isinstance(row.get("launch"), str) else ""  # else a user's metric
        if launch and launch not in seen:
            seen.add(newest := launch)
        if launch in ("", newest):
            kept.append(row)
    return kept
