"""Reads metrics.jsonl as a stream, and keeps a few whole rows and 8 bytes for each number."""

import heapq
import json
import math
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from mpitrain.cli.reports.repeats import BY_STEP, Row
from mpitrain.errors import UsageError

MAX_LINE = 1 << 24  # characters
NO_METRICS = ("step", "time", "first_record_time")


def stream(path: Path) -> Iterator[Row]:
    """Yield the rows of the file, if it exists, without torn lines and those of other programs."""
    if not path.is_file():
        return
    with path.open(errors="replace") as file:
        while line := file.readline(MAX_LINE + 1):
            if len(line) > MAX_LINE:
                raise UsageError(
                    f"{str(path)!r} has a line of more than {MAX_LINE >> 20} MiB, which is no "
                    "record of mpitrain's; remove that line, or the file"
                )
            try:
                row = json.loads(line)
            except ValueError:
                continue
            if isinstance(row, dict) and "kind" in row:
                yield row


class RunSummary:
    """The numbers recorded by step. `rows` has the starts, and the last step, traffic and row."""

    def __init__(self, rows: Iterable[Row]) -> None:
        # By kind, type of the step and names: each row's index, followed by its numbers.
        self._tables: dict[tuple[Any, ...], array[float]] = defaultdict(lambda: array("d"))
        whole: dict[object, tuple[int, Row]] = {}
        for index, row in enumerate(rows):
            whole[index if row["kind"] == "start" else "last"] = index, row
            if row["kind"] == "step":
                whole["step"] = index, row
            if row.get("traffic") and isinstance(row["traffic"], dict):
                whole["traffic"] = index, row
            if row["kind"] in BY_STEP:
                numbers = _numbers(row)
                table = self._tables[row["kind"], type(row.get("step")), tuple(numbers)]
                table.fromlist([index, *numbers.values()])
        self.rows = [row for _, row in sorted(dict(whole.values()).items())]
        self.names = list(dict.fromkeys(name for _, _, names in self._tables for name in names))

    def select(self, *wanted: str, kinds: tuple[str, ...] = ("step",)) -> Iterator[tuple[Any, ...]]:
        """Yield the `wanted` numbers of each row that has them all, in the order of the file."""
        parts = []
        for (kind, step_type, names), table in self._tables.items():
            if kind in kinds and set(wanted) <= set(names):
                view, width = memoryview(table), 1 + len(names)
                columns: list[Iterable[float]] = []
                for name in wanted:
                    column = view[1 + names.index(name) :: width]
                    columns.append(map(step_type, column) if name == "step" else column)
                parts.append(zip(view[::width], *columns, strict=True))
        return (row[1:] for row in heapq.merge(*parts))

    def not_finite(self) -> dict[str, list[int]]:
        """Return the steps at which each metric was not finite, for the metrics that have any."""
        found = {}
        for name in self.names:
            values = self.select("step", name, kinds=BY_STEP)
            if steps := [step for step, value in values if not math.isfinite(value)]:
                found[name] = steps
        return found


def _numbers(row: Row) -> dict[str, float]:
    """Return the row's numbers. JSON has neither NaN nor infinity, so null stands for both."""
    numbers = {}
    for key, value in row.items():
        if type(value) in (int, float):
            numbers[key] = value
        elif value is None and key not in NO_METRICS:
            numbers[key] = math.nan
    return numbers


def summarize(rows: RunSummary | Iterable[Row]) -> RunSummary:
    """Return `rows` as a RunSummary, unless it is one."""
    return rows if isinstance(rows, RunSummary) else RunSummary(rows)
