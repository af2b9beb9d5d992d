"""Checks by the numbers in their names that files are in order of time.

Neighbours whose paths differ only in numbers form a series. A name does not say which number is the
year, the day or the ensemble member, so a series is in order if any ranking of them sorts it.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import Any

Column = Sequence[Any]  # a value for each file of a series

DAY, MONTH = r"(?P<day>0[1-9]|[12]\d|3[01])", r"(?P<month>0[1-9]|1[0-2])"
YEAR = r"(?P<year>(?:1[89]|2[01])?\d\d)"
YEAR_LAST = [
    re.compile(rf"{start}{YEAR}(?P<time>(?:\d\d)*)")
    for start in (DAY + MONTH, MONTH + DAY, f"(?P<day>){MONTH}")
]
MINUS = r"(.*[^a-zA-Z])?[a-zA-Z]?-"  # as in "lead_-3" and "t-3", but not in "step-3"
# A month, an hour or a day that starts again.
ROLLOVERS = {(12, 1), (18, 0), (21, 0), (23, 0), *((day, 1) for day in (28, 29, 30, 31, 365, 366))}


def find_backward_joins(paths: list[str]) -> list[tuple[str, str]]:
    """Return pairs of neighbours whose numbers run backwards; none if the order may be right."""
    joins = []
    for texts, group in groupby(paths, _texts):
        series = list(group)
        joins += [(series[n], series[n + 1]) for n in _find_backward_steps(series, texts)]
    if paths == sorted(paths):  # nobody chose this order, in which 10_oct comes before 2_feb
        others = ((a, b) for a, b in pairwise(paths) if _texts(a) != _texts(b))
        joins += [(a, b) for a, b in others if _padded(a) > _padded(b)]
    return joins


def _texts(path: str) -> list[str]:
    return re.split(r"\d+", path)


def _padded(path: str) -> str:
    """Pad the numbers with zeros. Digits after a decimal point sort well as they are."""
    return re.sub(r"(?<!\d)(?<!\d\.)\d+", lambda number: number[0].zfill(20), path)


def _find_backward_steps(series: list[str], texts: list[str]) -> list[int]:
    """Return the positions after which a series runs backwards.

    A column that never falls ranks first; the others need only sort the files that it leaves tied.
    """
    fields = zip(*(re.findall(r"\d+", path) for path in series), strict=True)
    varying = [pair for pair in zip(texts, fields, strict=False) if len(set(pair[1])) > 1]
    columns = [column for before, digits in varying for column in _readings(before, digits)]
    allowed = ROLLOVERS if len(varying) == 1 else set()  # else another number tells the year
    ties = list(range(len(series) - 1))

    def find_falls(column: Column) -> list[int]:
        falls = (n for n in ties if column[n] > column[n + 1])
        return [n for n in falls if (column[n], column[n + 1]) not in allowed]

    while columns:
        column = min(columns, key=lambda each: len(find_falls(each)))
        if falls := find_falls(column):
            return falls
        columns.remove(column)
        ties = [n for n in ties if column[n] == column[n + 1]]
    return []


def _readings(before: str, digits: Sequence[str]) -> Iterator[Column]:
    """Yield what one number of each name may mean. The text `before` precedes it."""
    yield [int(each) for each in digits]
    if before != "-" and re.fullmatch(MINUS, before):
        yield [-int(each) for each in digits]
    # Beside 1.2, the name 1.10 is no decimal fraction: it would be written 1.1.
    shortest = min(map(len, digits))
    if before == "." and not any(len(each) > shortest and each[-1] == "0" for each in digits):
        yield digits
    for pattern in YEAR_LAST:
        dates = [date for date in map(pattern.fullmatch, digits) if date]
        if len(dates) == len(digits):
            yield [date.group("year", "month", "day", "time") for date in dates]
