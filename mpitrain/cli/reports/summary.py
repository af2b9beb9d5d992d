"""Reads metrics.jsonl as a stream, and keeps a few whole rows and 8 bytes for each number."""

import heapq
import json
import math
from array import array
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.cli.reports.repeats import BY_STEP, Row
from mpitrain.errors import UsageError

MAX_LINE = 1 << 24  # characters
NO_METRICS = ("step", "time", "first_record_time")
TIMES = ("step", "time", "_per_second")  # ends of the names of numbers that are no results
KEPT_WHOLE = ("start", "settings", "rollback")  # kinds of rows


class Metric(NamedTuple):
    """A name in the rows of one kind. `label` tells a validation `loss` from that of training."""

    label: str
    name: str
    kind: str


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
    """The numbers recorded by step.

    Attributes:
        rows: Those of the kinds KEPT_WHOLE, and the last step, best value, traffic and row.
        metrics: What was recorded by step, in the order of its first appearance.
    """

    def __init__(self, rows: Iterable[Row]) -> None:
        # By kind, type of the step and names: each row's index, followed by its numbers.
        self._tables: dict[tuple[Any, ...], array[float]] = defaultdict(lambda: array("d"))
        whole: dict[object, tuple[int, Row]] = {}
        for index, row in enumerate(_add_token_rates(rows)):
            whole[index if row["kind"] in KEPT_WHOLE else "last"] = index, row
            if row["kind"] in ("step", "best"):
                whole[row["kind"]] = index, row
            if row.get("traffic") and isinstance(row["traffic"], dict):
                whole["traffic"] = index, row
            if row["kind"] in BY_STEP:
                numbers = _numbers(row)
                table = self._tables[row["kind"], type(row.get("step")), tuple(numbers)]
                table.fromlist([index, *numbers.values()])
        self.rows = [row for _, row in sorted(dict(whole.values()).items())]
        self.metrics = self._find_metrics()

    def _find_metrics(self) -> list[Metric]:
        tables = [(kind, names) for kind, _, names in self._tables if "step" in names]
        found = dict.fromkeys((name, kind) for kind, names in tables for name in names)
        metrics = []
        for name, kind in found:
            is_ambiguous = kind == "validation" and (name, "step") in found
            if name not in NO_METRICS:
                metrics.append(Metric(f"validation {name}" if is_ambiguous else name, name, kind))
        return metrics

    @property
    def results(self) -> list[Metric]:
        """The metrics that are no times or rates."""
        return [metric for metric in self.metrics if not metric.name.endswith(TIMES)]

    @property
    def main_metric(self) -> Metric | None:
        """`loss`, or else the first result. Those of training come before those of validation."""
        training = [metric for metric in self.results if metric.kind == "step"]
        candidates = training or self.results
        losses = [metric for metric in candidates if metric.name == "loss"]
        return next(iter(losses or candidates), None)

    def points(self, metric: Metric) -> Iterator[tuple[Any, ...]]:
        """Yield the step and the value of each record of `metric`."""
        return self.select("step", metric.name, kinds=(metric.kind,))

    def last_point(self, metric: Metric) -> tuple[Any, ...]:
        """Return the last of the `points`."""
        return deque(self.points(metric), maxlen=1)[0]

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

    def not_finite(self) -> dict[Metric, list[int]]:
        """Return the steps at which each metric was not finite, for the metrics that have any."""
        found = {}
        for metric in self.metrics:
            if steps := [step for step, value in self.points(metric) if not math.isfinite(value)]:
                found[metric] = steps
        return found


def _add_token_rates(rows: Iterable[Row]) -> Iterator[Row]:
    """Give `tokens_per_second` to the steps of each start whose settings have `tokens_per_step`."""
    tokens = None
    for row in rows:
        if row["kind"] in ("start", "settings"):
            tokens = _numbers(row).get("tokens_per_step")
        elif (
            tokens and row["kind"] == "step" and (seconds := _numbers(row).get("seconds_per_step"))
        ):
            row = {"tokens_per_second": tokens / seconds, **row}  # the report shows the first rate
        yield row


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
