"""Reads a CSV table of numbers, as mpitrain writes it or a spreadsheet saves it again.

Comments or a title may precede the header. Columns may come in any order and letter case, with
others among them. Numbers are written as in Python. Between semicolons they may have a decimal
comma.
"""

import csv
import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from mpitrain.errors import UsageError

SEPARATORS = ",;\t|"
MAX_BYTES = 8 << 20
MAX_ROWS = 100_000
COMMENT = re.compile(r'\s*"?#(?!\w+[/!?])')  # but not cells such as #N/A and #REF!
NOTATION = "write it with a decimal point and no thousands separator, as 0.5 or 1048576"


class CsvRow(NamedTuple):
    where: str  # for error messages
    cells: dict[str, str]  # by column
    decimal_mark: str


def comments(text: str) -> str:
    """Return the joined text of the lines that begin with #."""
    lines = filter(COMMENT.match, text.split("\n"))
    return " ".join(line.strip(' "\t,;')[1:].strip() for line in lines)


def rows(text: str, columns: tuple[str, ...]) -> Iterator[CsvRow]:
    """Yield the rows below the first line that names all `columns`, without the empty ones."""
    lines = ["" if COMMENT.match(line) else line for line in text.split("\n")]
    start, header, separator = _find_header(lines, columns)
    if twice := [column for column in columns if header.count(column) > 1]:
        raise UsageError(f"line {start} has two columns {twice[0]!r}; remove one")
    reader = csv.reader(lines[start:], delimiter=separator, skipinitialspace=True)
    for number, cells in enumerate((row for row in reader if any(map(str.strip, row))), 1):
        where = f"row {number}, line {start + reader.line_num}"
        if number > MAX_ROWS:
            raise UsageError(f"{where} is beyond the limit of {MAX_ROWS} rows; merge small rows")
        if any(cells[len(header) :]):
            raise UsageError(
                f"{where} has {len(cells)} cells for {len(header)} columns; if a number has a "
                f"comma, {NOTATION}"
            )
        by_column = dict(zip(header, map(str.strip, cells), strict=False))
        yield CsvRow(where, by_column, "," if separator == ";" else ".")


def _find_header(lines: list[str], columns: tuple[str, ...]) -> tuple[int, list[str], str]:
    """Return the number of the header's line, its names, and the separator between them."""
    for number, line in enumerate(lines, 1):
        for separator in SEPARATORS:
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
            header = [cell.strip().casefold() for cell in cells]
            if set(columns) <= set(header):
                return number, header, separator
    first = next((line.strip() for line in lines if line.strip()), "")
    raise UsageError(f"no line names the columns {', '.join(columns)}; the first one is {first!r}")


def numbers(table: list[CsvRow], columns: tuple[str, ...]) -> list[list[float]]:
    """Parse `columns` of each row. Raises UsageError, also for a row of totals at the end."""
    values = [[_parse_number(row, column) for column in columns] for row in table]
    if _ends_with_totals(values):
        raise UsageError(
            f"{table[-1].where} is the sum of the rows above it; remove it if it is a total, or "
            "else add a row of zeros below it"
        )
    return values


def _parse_number(row: CsvRow, column: str) -> float:
    cell = row.cells.get(column, "")
    try:
        value = float(cell.replace(row.decimal_mark, "."))
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise UsageError(f"{row.where}: {column}={cell!r} is no number; {NOTATION}")
    return value


def _ends_with_totals(values: list[list[float]]) -> bool:
    if len(values) < 3 or not any(values[-1]):
        return False
    columns = zip(*values, strict=True)
    return all(math.isclose(sum(above), last, rel_tol=1e-3) for *above, last in columns)
