"""Finds the rows of metrics.jsonl whose steps were undone by a restart or a rollback."""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

Row = dict[str, Any]
BY_STEP = ("step", "validation")  # the kinds of rows


def flag_obsolete(rows: Iterable[Row]) -> Iterator[tuple[Row, bool]]:
    """Yield each row, and whether a rank wrote it after the first row of a later attempt."""
    seen = set()
    newest = ""
    for row in rows:
        launch = row["launch"] if isinstance(row.get("launch"), str) else ""  # else a user's metric
        if launch and launch not in seen:
            seen.add(newest := launch)
        yield row, launch not in ("", newest)


def mask(rows: Iterable[Row]) -> bytearray:
    """Return a flag for each row: 0 if its step was lost or repeated later, else 1.

    A `start` or `rollback` row undoes all later steps. `mpitrain.record` writes no such row, so a
    row also undoes those with the same keys and the same or a later step. Rows with other keys may
    count epochs. What a rank has written after the first row of a later attempt is lost too.
    """
    series: dict[object, array[float]] = defaultdict(lambda: array("d"))  # index, step, index, ...
    kept = bytearray()

    def undo(key: object, first_step: float) -> None:
        pairs = series[key]
        while pairs and pairs[-1] >= first_step:
            kept[int(pairs[-2])] = False
            del pairs[-2:]

    for index, (row, is_obsolete) in enumerate(flag_obsolete(rows)):
        kept.append(not is_obsolete)
        if is_obsolete or type(row.get("step")) not in (int, float):
            continue
        if row["kind"] in ("start", "rollback"):
            for key in series:
                undo(key, row["step"] + 1)
        elif row["kind"] in BY_STEP:
            key = row["kind"], frozenset(row.keys() - {"launch", "first_record_time"})
            undo(key, row["step"])
            series[key].fromlist([index, row["step"]])
    return kept
